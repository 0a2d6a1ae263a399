#![doc = include_str!("../README.md")]

// `structure` hashes a value, `values` writes and reads it, `nesting` protects the stack, and
// `exact`, with `defaults`, makes sure that a reader with other types loses nothing. The node is
// built directly on the first three, which may change in any release.

mod defaults;
mod exact;
#[doc(hidden)]
pub mod nesting;
#[doc(hidden)]
pub mod structure;
#[doc(hidden)]
pub mod values;

pub use exact::{Error, decode, encode, encode_and_drop};
