//! Serialization. Our own values are postcard, and `little_raft_codec` takes care of the user's.

pub mod encoding;

pub use little_raft_codec::values;
pub(crate) use little_raft_codec::{nesting, structure};
