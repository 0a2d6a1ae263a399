#![doc = include_str!("../README.md")]

// `structure` hashes a value, `values` writes and reads it, and `nesting` protects the stack. The
// node is built directly on these three, which may change in any release. `exact` uses `inventory`
// and `defaults` to make sure that a reader with other types loses nothing.

mod defaults;
mod exact;
mod inventory;
#[doc(hidden)]
pub mod nesting;
#[doc(hidden)]
pub mod structure;
#[doc(hidden)]
pub mod values;

pub use exact::{Error, decode, encode, encode_and_drop};
