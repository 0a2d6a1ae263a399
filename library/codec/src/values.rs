//! The two formats in which we write the user's commands and states.
//!
//! We write the names of fields and variants along with the values, so that a new version of a
//! program can read what an old one wrote.
//!
//! Serde does not promise that a type can read back what it has written, and no one format works
//! for every type. MessagePack is fast, but writes `Some(None)` just like `None`. RON keeps those
//! apart, but is slow and fails on some types that were designed for JSON. So whoever writes a
//! value also decodes it again and compares the structural hashes, and falls back to the next
//! format if they differ.

use crate::structure::{Between, structure_of};
use rmp_serde::config::BytesMode;
use ron::extensions::Extensions;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::Cell;
use std::io::Write;

thread_local! {
    static IS_STORING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is encoding or decoding a value, as opposed to hashing it. Our own types,
/// such as `Feed`, use this to store extra fields that no digest or checksum covers, and that older
/// releases skip.
pub fn is_storing() -> bool {
    IS_STORING.get()
}

/// Calls `run` with [`is_storing`] set to true.
pub(crate) fn storing<R>(run: impl FnOnce() -> R) -> R {
    /// Restores the previous flag, even if the user's serde code panics.
    struct Before(bool);
    impl Drop for Before {
        fn drop(&mut self) {
            IS_STORING.set(self.0);
        }
    }
    let _before = Before(IS_STORING.replace(true));
    run()
}

/// The maximum nesting depth of a value. Without a limit, a recursive type could overflow the
/// stack. The value is arbitrary.
///
/// Some types reach their parser's limit first. `rmp_serde` refuses the 128th array or map. RON
/// allows 128 levels, but counts a variant with fields as three, which leaves 42. We cannot raise
/// either limit, because older releases must be able to read what we write.
pub(crate) const MAX_DEPTH: usize = 128;

pub(crate) fn digest_of(value: &impl Serialize) -> Result<u64, String> {
    Ok(structure_of(value, Between::RoundTrip, MAX_DEPTH)?.digest)
}

/// The initial capacity of a buffer for a value. Most commands fit.
pub(crate) const USUAL_SIZE: usize = 512;

/// The format of an encoded value, which is stored in its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// MessagePack, with structs written as maps so that they include the names of their fields.
    MessagePack = 1,
    /// RON, which is slow but keeps `Some(None)` and `None` apart.
    Ron = 2,
}

/// The encodings that we try, in order. The first encoding writes a sequence of bytes as one binary
/// string, which is fast, but some types cannot read that back.
pub(crate) const ATTEMPTS: [(Format, BytesMode); 3] = [
    (Format::MessagePack, BytesMode::ForceIterables),
    (Format::MessagePack, BytesMode::Normal),
    (Format::Ron, BytesMode::Normal),
];

pub(crate) fn message(error: impl ToString) -> String {
    error.to_string()
}

pub(crate) fn write_message_pack<V: Serialize + ?Sized>(
    value: &V, mode: BytesMode, to: &mut impl Write,
) -> Result<(), String> {
    // Serde always decodes enums with a `tag` as human-readable, so we have to write them that way.
    let to = rmp_serde::Serializer::new(to).with_struct_map().with_human_readable();
    storing(|| value.serialize(&mut to.with_bytes(mode))).map_err(message)
}

pub(crate) fn write_value<V: Serialize + ?Sized>(
    value: &V, format: Format, mode: BytesMode,
) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(USUAL_SIZE);
    bytes.push(format as u8);
    match format {
        Format::Ron => {
            storing(|| ron::Options::default().to_io_writer(&mut bytes, value)).map_err(message)?
        }
        Format::MessagePack => write_message_pack(value, mode, &mut bytes)?,
    }
    Ok(bytes)
}

/// Decodes RON. If that fails, we retry with implicit `Some`, because a field may have become an
/// `Option` since it was written.
pub(crate) fn read_ron<V: DeserializeOwned>(text: &[u8]) -> Result<V, String> {
    let format = ron::Options::default();
    let with_options = format.clone().with_default_extension(Extensions::IMPLICIT_SOME);
    storing(|| format.from_bytes(text).or_else(|_| with_options.from_bytes(text))).map_err(message)
}
