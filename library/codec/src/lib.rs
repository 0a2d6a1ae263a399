#![doc = include_str!("../README.md")]

// `structure` hashes a value, and `values` writes and reads it. `named` uses `inventory` to make
// sure that a reader with other types knows all names, and reads through `lenient`. `byte_list`
// speeds up the hashing of a `Vec<u8>`. `outline` tells a test where two values differ. `blocks`
// holds a large encoded value.

mod blocks;
mod byte_list;
mod inventory;
mod lenient;
mod named;
mod outline;

// The library hashes a few things of its own with this module, which may change in any release.
#[doc(hidden)]
pub mod structure;
mod values;

pub use blocks::Blocks;
pub use named::{CodecError, decode, decode_exactly, encode, encode_and_drop, encode_command};
pub use named::{Encoded, digest_of_state, encode_large, encode_state};
pub use named::{StateDigest, digest, digest_exactly, digest_in_any_order, digest_of_loaded_copy};
pub use outline::Outline;
