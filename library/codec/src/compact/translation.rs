//! Turns a compact command into the value and the inventory that its writer would have produced in
//! the named format. This needs no types, so it works for a reader whose types are different.

use super::input::Input;
use super::{MAX_LEVELS, Mismatch, require, tag};
use crate::field_paths::{Count, Cursor, FieldPathID, Inventory, Kind, Occurrences, Tally};
use crate::values::Format;
use rmp::Marker;
use rmp::encode::{self, ByteBuf, ValueWriteError};
use std::convert::Infallible;
use std::rc::Rc;

type Done = Result<(), Mismatch>;

pub(crate) struct Translation {
    /// The value, as `write_value` returns it.
    pub(crate) written: Vec<u8>,
    pub(crate) inventory: Inventory,
    pub(crate) digest: Option<u64>,
}

/// Translates a compact command, without its format byte, to the named format. Fails only if the
/// bytes are damaged.
pub(crate) fn translate(bytes: &[u8]) -> Result<Translation, Mismatch> {
    let mut translator = Translator {
        input: Input::new(bytes),
        output: ByteBuf::from_vec(vec![Format::MessagePack as u8]),
        structs: Vec::new(),
        field_paths: Tally::new(),
    };
    translator.value(Cursor::START, 0)?;
    translator.record(Cursor::START, Cursor::START.field_path, "", Kind::Field, Count::ONCE);
    let [mut inventory] = translator.field_paths.finish();
    inventory.0.retain(|field_path| field_path.count.written > 0);
    let digest = translator.input.into_digest()?;
    Ok(Translation { written: translator.output.into_vec(), inventory, digest })
}

struct Translator<'a> {
    input: Input<'a>,
    output: ByteBuf,
    /// The field names of each struct that we have seen so far, indexed by the struct's number.
    structs: Vec<Rc<[&'a str]>>,
    field_paths: Tally<1>,
}

impl<'a> Translator<'a> {
    fn value(&mut self, at: Cursor, depth: usize) -> Done {
        require(depth <= MAX_LEVELS)?;
        let Translator { input, output, .. } = self;
        match input.byte()? {
            number @ ..=tag::MAX_SMALL => _ = encode::write_uint(output, number.into())?,
            tag::UNSIGNED => _ = encode::write_uint(output, input.varint()?)?,
            tag::NEGATIVE => _ = encode::write_sint(output, input.negative()?)?,
            tag::F32 => encode::write_f32(output, f32::from_le_bytes(input.array()?))?,
            tag::F64 => encode::write_f64(output, f64::from_le_bytes(input.array()?))?,
            tag::NIL => output.as_mut_vec().push(Marker::Null.to_u8()),
            tag::FALSE => output.as_mut_vec().push(Marker::False.to_u8()),
            tag::TRUE => output.as_mut_vec().push(Marker::True.to_u8()),
            tag::TEXT => encode::write_str(output, input.text()?)?,
            tag::BYTES => encode::write_bin(output, input.bytes()?)?,
            tag::LIST => self.list(at, depth + 1, |at| at)?,
            tag::TUPLE => self.list(at, depth + 1, |at| at.within(Cursor::NEXT_IN_TUPLE))?,
            tag::MAP => self.map(at, depth + 1)?,
            tag::UNIT_VARIANT => _ = self.variant(at)?,
            tag::VARIANT => {
                encode::write_map_len(output, 1)?;
                let inside = self.variant(at)?;
                self.value(inside, depth + 1)?;
            }
            tag::NEW_STRUCT => self.fields(at, depth + 1, None)?,
            tag::STRUCT => {
                let names = self.structs.get(usize::from(input.byte()?)).ok_or(Mismatch)?;
                self.fields(at, depth + 1, Some(Rc::clone(names)))?;
            }
            _ => return Err(Mismatch),
        }
        Ok(())
    }

    fn length(&mut self) -> Result<u32, Mismatch> {
        self.input.length()?.try_into().map_err(|_| Mismatch)
    }

    fn name(&mut self) -> Result<&'a str, Mismatch> {
        str::from_utf8(self.input.name()?).map_err(|_| Mismatch)
    }

    fn list(&mut self, mut at: Cursor, depth: usize, step: fn(Cursor) -> Cursor) -> Done {
        let length = self.length()?;
        encode::write_array_len(&mut self.output, length)?;
        for _ in 0..length {
            at = step(at);
            self.value(at, depth)?;
        }
        Ok(())
    }

    fn map(&mut self, at: Cursor, depth: usize) -> Done {
        let length = self.length()?;
        encode::write_map_len(&mut self.output, length)?;
        for _ in 0..length {
            self.value(at.within(Cursor::KEY), depth)?;
            self.value(at, depth)?;
        }
        Ok(())
    }

    /// Translates the name of a variant, and returns the cursor for its data.
    fn variant(&mut self, at: Cursor) -> Result<Cursor, Mismatch> {
        let name = self.name()?;
        encode::write_str(&mut self.output, name)?;
        let inside = at.within(name);
        self.record(at, inside.field_path_id(), name, Kind::Variant, Count::ONCE);
        Ok(inside)
    }

    fn fields(&mut self, at: Cursor, depth: usize, known: Option<Rc<[&'a str]>>) -> Done {
        // The map's header holds the number of fields, which we only know once we have seen which
        // ones were skipped. We reserve one byte, which is usually enough, and fill it in later.
        let header_at = self.output.as_slice().len();
        self.output.as_mut_vec().push(0);
        let mut length = 0;
        if let Some(names) = known {
            for name in names.iter() {
                length += self.field(at, depth, name)?.written;
            }
        } else {
            let mut names = Vec::new();
            while !self.input.skip(tag::END) {
                let name = self.name()?;
                names.push(name);
                length += self.field(at, depth, name)?.written;
            }
            self.structs.push(names.into());
        }
        let mut header = ByteBuf::new();
        encode::write_map_len(&mut header, length.try_into().map_err(|_| Mismatch)?)?;
        self.output.as_mut_vec().splice(header_at..=header_at, header.into_vec());
        Ok(())
    }

    fn field(&mut self, at: Cursor, depth: usize, name: &str) -> Result<Count, Mismatch> {
        let inside = at.within(name).into_field();
        let mut count = Count::SKIPPED;
        if !self.input.skip(tag::SKIPPED) {
            encode::write_str(&mut self.output, name)?;
            self.value(inside, depth)?;
            count = Count::ONCE;
        }
        self.record(at, inside.field_path, name, Kind::Field, count);
        Ok(count)
    }

    fn record(&mut self, outer: Cursor, id: FieldPathID, name: &str, kind: Kind, count: Count) {
        let name = name.to_owned().into();
        self.field_paths.add(Occurrences {
            id,
            name,
            kind,
            parent: outer.field_path,
            count,
            sums: [0],
        });
    }
}

/// Writing to memory cannot fail.
impl From<ValueWriteError<Infallible>> for Mismatch {
    fn from(_: ValueWriteError<Infallible>) -> Mismatch {
        Mismatch
    }
}
