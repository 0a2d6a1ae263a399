//! Encodes the library's own types with postcard, for messages and for the log.

use serde::Serialize;

/// Encodes a value into a new buffer.
pub fn encoded<V: Serialize + ?Sized>(value: &V) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes
}

/// Encodes a value, appending it to a buffer.
///
/// # Panics
/// If the type uses a serde feature that postcard does not support. None of this library's types
/// do.
pub(crate) fn encode<V: Serialize + ?Sized>(value: &V, to: &mut Vec<u8>) {
    let bytes = std::mem::take(to);
    *to = postcard::to_extend(value, bytes)
        .unwrap_or_else(|error| panic!("a {} is too complex: {error}", std::any::type_name::<V>()));
}
