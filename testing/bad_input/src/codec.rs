//! The codec: it decodes any bytes without a panic, gives back what it was given, and its digests
//! raise no false alarm.

use crate::input::Input;
use little_raft_cluster::store::Scan;
use little_raft_codec::{decode, decode_exactly, encode_command, encode_compact, encode_state};
use little_raft_codec::{digest_in_any_order, digest_of_state};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Decodes any bytes, or a damaged encoding, or takes a value through a round trip. Returns whether a
/// value has come out.
pub fn try_codec(bytes: &[u8]) -> bool {
    let input = Input::new(bytes);
    match input.below(4) {
        0 => read(input.rest()),
        1 | 2 => read_damaged(&input),
        _ => round_trip(input.rest()),
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Value {
    Unit,
    Numbers(i64, u64, i128, Float),
    Text(String, char),
    Bytes(Vec<u8>),
    Maybe(Option<Option<u8>>, Option<()>),
    Boxed(Box<Value>),
    List(Vec<Value>),
    Set(HashSet<u16>),
    Map(HashMap<String, Value>),
    Keyed(BTreeMap<(u8, i8), u8>),
    Record {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Box<Value>>,
        #[serde(default)]
        count: u32,
    },
    Tagged(Tagged),
    Untagged(Untagged),
    Flat(Flat),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Off,
    On { bytes: Vec<u8>, level: Option<Option<u8>> },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Small(u8),
    Large(i64),
    Text(String),
    Bytes(Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    id: u32,
    #[serde(flatten)]
    rest: BTreeMap<String, u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Float(f64);

impl PartialEq for Float {
    fn eq(&self, other: &Float) -> bool {
        let [Float(one), Float(other)] = [self, other];
        one.to_bits() == other.to_bits() || (one.is_nan() && other.is_nan())
    }
}

fn any_value(input: &Input) -> Value {
    let number = || input.number(&[0, 1, 200]);
    let text = || String::from_utf8_lossy(&input.bytes(5)).into_owned();
    let nested = || input.pick(&[None, Some(Some(0)), Some(Some(1)), Some(None)]);
    let count = || 0..input.below(4);
    match input.below(14) {
        0 => Value::Unit,
        1 => {
            let wide = i128::from(number()) << input.pick(&[0, 64]);
            Value::Numbers(number() as i64, number(), wide, Float(f64::from_bits(number())))
        }
        2 => Value::Text(text(), char::from_u32(number() as u32).unwrap_or('\'')),
        3 => Value::Bytes(input.bytes(5)),
        4 => Value::Maybe(nested(), input.flag().then_some(())),
        5 => Value::Boxed(any_value(input).into()),
        6 => Value::List(count().map(|_| any_value(input)).collect()),
        7 => Value::Set(count().map(|_| number() as u16).collect()),
        8 => Value::Map(count().map(|_| (text(), any_value(input))).collect()),
        9 => Value::Keyed(
            count().map(|_| ((input.byte(), input.byte() as i8), input.byte())).collect(),
        ),
        10 => Value::Record {
            next: input.flag().then(|| any_value(input).into()),
            count: number() as u32,
        },
        11 if input.flag() => Value::Tagged(Tagged::Off),
        11 => Value::Tagged(Tagged::On { bytes: input.bytes(5), level: nested() }),
        12 => Value::Untagged(match input.below(4) {
            0 => Untagged::Small(input.byte()),
            1 => Untagged::Large(number() as i64),
            2 => Untagged::Text(text()),
            _ => Untagged::Bytes(input.bytes(5)),
        }),
        _ => {
            let id = number() as u32;
            // The codec is right to refuse a key that repeats the name of a field.
            let keys = count().map(|_| text()).filter(|key| key != "id");
            Value::Flat(Flat { id, rest: keys.map(|key| (key, 1)).collect() })
        }
    }
}

fn read(bytes: &[u8]) -> bool {
    let result = decode_exactly::<Value>(bytes, &["next"]);
    trace!("{} gives {result:?}", bytes.escape_ascii());
    result.is_ok()
}

fn read_damaged(input: &Input) -> bool {
    let value = any_value(input);
    let encoded = match input.flag() {
        true => encode_compact(&value),
        false => encode_state(&value).map(|encoded| encoded.bytes),
    };
    let Ok(mut bytes) = encoded else { return false };
    for _ in 0..=input.below(4) {
        let length = bytes.len();
        input.edit(&mut bytes, length);
    }
    read(&bytes)
}

/// A command has the same fate in both formats.
fn compare_formats(value: &Value) {
    let read = |bytes: Vec<u8>| decode::<Value>(&bytes, &[]);
    assert_eq!(encode_compact(value).map(read), encode_command(value).map(read));
}

fn round_trip(bytes: &[u8]) -> bool {
    // The twin's hash tables are in another order.
    let [value, twin] = [(); 2].map(|()| any_value(&Input::new(bytes)));
    trace!("{value:?}");
    let direct = |value: &Value| digest_of_state(value).map(|it| it.in_any_order);
    let reloaded = |value: &Value| Scan::of_live_value(value, None).run(&|| false).ok();
    assert_eq!(direct(&value), direct(&twin));
    assert_eq!(digest_in_any_order(&value), digest_in_any_order(&twin));
    compare_formats(&value);
    let encoded = match encode_state(&value) {
        Ok(encoded) => encoded,
        Err(error)
            if ["too deeply", "`Some(None)`"].iter().any(|it| error.to_string().contains(it)) =>
        {
            return false;
        }
        Err(error) => panic!("it refuses {value:?}: {error}"),
    };
    let copy: Value = decode(&encoded.bytes, &[]).expect("it can read what it has written");
    trace!(
        "{copy:?} comes back from {}, is_lossy: {}",
        encoded.bytes.escape_ascii(),
        encoded.is_lossy
    );
    if !encoded.is_lossy {
        assert_eq!(direct(&value), direct(&copy), "a replica that has restarted would differ");
        assert_eq!(value, copy, "a change has gone unnoticed");
    }
    let digest = reloaded(&value).expect("a state that can be stored can be compared");
    assert_eq!(Some(digest), reloaded(&copy), "a replica that has restarted would differ");
    true
}
