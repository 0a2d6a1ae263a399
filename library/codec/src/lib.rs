#![doc = include_str!("../README.md")]

// A map of the modules:
// * `values` writes and reads a value, `structure` hashes it, and `blocks` holds a large encoding.
// * `named` appends an `inventory` of the value's fields, so that a reader with other types notices
//   any field that it lacks. It reads through `lenient`.
// * `measure` says what an inventory hashes, and `field_paths` holds the result.
// * `compact` is a faster format for commands, which falls back on `named`.
// * `snapshot` encodes a whole state, and `seal` adds a checksum of each field's content.
// * `digests` compares two states, and `outline` tells a test where two values differ.
// * `byte_list` has fast paths for `Vec<u8>`.

mod blocks;
mod byte_list;
mod compact;
mod digests;
mod field_paths;
mod inventory;
mod lenient;
mod measure;
mod named;
mod outline;
mod seal;
mod snapshot;

// The library hashes a few things of its own with this module, which may change in any release.
#[doc(hidden)]
pub mod structure;
mod values;

pub use blocks::Blocks;
pub use digests::{FieldDigests, StateDigest, digest_of_state, digest_without};
pub use digests::{digest, digest_exactly, digest_in_any_order, digest_in_order};
pub use digests::{digests_in_order, field_of, varying_fields};
pub use field_paths::Fields;
pub use named::{CodecError, Encoded, decode, decode_and_compare, decode_exactly};
pub use named::{encode, encode_command, encode_compact, encode_names, encode_state, is_compact};
pub use outline::Outline;
pub use snapshot::{Draft, Loadable, detached_copy, encode_large, encode_snapshot};
pub use values::is_storing;
