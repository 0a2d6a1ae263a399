#![doc = include_str!("../README.md")]

// `structure` hashes a value, `values` writes and reads it, and `nesting` protects the stack. The
// node is built directly on these three, which may change in any release. `named` uses `inventory`
// to make sure that a reader with other types knows all names, and reads through `lenient`.

mod byte_list;
mod inventory;
mod lenient;
mod named;
#[doc(hidden)]
pub mod nesting;
#[doc(hidden)]
pub mod structure;
#[doc(hidden)]
pub mod values;

pub use named::{Error, decode, decode_exactly, digest_of_loaded_copy, encode, encode_and_drop};
