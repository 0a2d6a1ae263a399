//! Values of the library's own as bytes: what nodes and clients send, and what the log holds.

use serde::Serialize;

/// A value as bytes.
pub fn encoded<V: Serialize + ?Sized>(value: &V) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes
}

/// Appends a value to a buffer.
///
/// # Panics
/// If serde needs to know more than postcard tells it. The types of this library are simpler.
pub(crate) fn encode<V: Serialize + ?Sized>(value: &V, to: &mut Vec<u8>) {
    let bytes = std::mem::take(to);
    *to = postcard::to_extend(value, bytes)
        .unwrap_or_else(|error| panic!("a {} is too complex: {error}", std::any::type_name::<V>()));
}
