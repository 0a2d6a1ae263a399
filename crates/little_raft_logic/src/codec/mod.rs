//! Serialization: postcard for the library's own values, MessagePack or RON for the user's, and a
//! structural hash to compare them.

pub mod encoding;
pub(crate) mod nesting;
pub(crate) mod structure;
pub mod values;
