#![doc = include_str!("../README.md")]

// `structure` hashes a value, and `values` writes and reads it. `named` uses `inventory` to make sure
// that a reader with other types knows all names, and reads through `lenient`. `compact` is a quicker
// format for commands, which falls back on `named`. `snapshot` adds a `seal` to a whole state, and
// `digests` compares two states. `measure` says what an inventory adds up, and `field_paths` holds the
// result. `byte_list` speeds up a `Vec<u8>`. `outline` tells a test where two values differ.
// `blocks` holds a large encoded value.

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
