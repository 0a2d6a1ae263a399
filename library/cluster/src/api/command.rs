//! How a command becomes the bytes in the log.

use bytes::Bytes;
use little_raft_codec::CodecError;
use serde::{Serialize, de::DeserializeOwned};

/// A command of a [`Store`](crate::Store). Any type that implements `Serialize` and `Deserialize`
/// is already a command, and is stored with the names of its fields, as
/// [`State`](crate::State#changing-your-types) explains. Implement `Encode` for a type that has an
/// encoding of its own, such as a protobuf message.
///
/// ```
/// use little_raft_cluster::store::{Bytes, CodecError, Encode};
///
/// struct Raw(Bytes);
///
/// impl Encode for Raw {
///     fn encode(self) -> Result<Bytes, CodecError> {
///         Ok(self.0)
///     }
///
///     fn decode(bytes: &Bytes, _: &[&str]) -> Result<Raw, CodecError> {
///         Ok(Raw(bytes.clone()))
///     }
/// }
/// ```
pub trait Encode: Sized {
    /// Returns bytes that [`decode`](Self::decode) accepts. You can make an error from a `String`,
    /// and the caller gets it as [`Error::Invalid`](crate::Error::Invalid).
    fn encode(self) -> Result<Bytes, CodecError>;

    /// Not part of the public API. Like [`encode`](Self::encode), but may use the compact format.
    /// Release 0.4 cannot read that format, so we only call this once all members run 0.5.
    #[doc(hidden)]
    fn encode_compact(self) -> Result<Bytes, CodecError> {
        self.encode()
    }

    /// Reads a command from the log. `unchecked` is
    /// [`Store::UNCHECKED_FIELDS`](crate::Store::UNCHECKED_FIELDS). An error makes this replica
    /// [outdated](crate::Error::Outdated).
    fn decode(bytes: &Bytes, unchecked: &[&str]) -> Result<Self, CodecError>;
}

impl<C: Serialize + DeserializeOwned> Encode for C {
    fn encode(self) -> Result<Bytes, CodecError> {
        little_raft_codec::encode_command(&self).map(Bytes::from)
    }

    fn encode_compact(self) -> Result<Bytes, CodecError> {
        little_raft_codec::encode_compact(&self).map(Bytes::from)
    }

    fn decode(bytes: &Bytes, unchecked: &[&str]) -> Result<C, CodecError> {
        little_raft_codec::decode(bytes, unchecked)
    }
}
