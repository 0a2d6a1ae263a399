//! How packets get from one replica to another.
//!
//! A transport only ever sees bytes. It takes them from an `Endpoint`, and delivers them to the
//! `Remote` of another. It may lose, repeat and reorder packets, but it must not change them.

pub(crate) mod channels;
pub(crate) mod endpoint;
pub(crate) mod packet;
pub(crate) mod remote;
pub(crate) mod tcp;
