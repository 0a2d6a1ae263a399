//! How packets get from one replica to another.
//!
//! ```text
//!     replica 1 ──► Messenger ──► network ──► Inbox ──► Messenger ──► replica 2
//! ```
//!
//! A network only ever sees bytes. It may lose, repeat and reorder packets, but it must not change
//! them.
//!
//! Read `packet`, `inbox` and `messenger` first. `endpoint` wraps a messenger for users of the
//! core's two traits, and `channels` and `tcp` are the two networks.

pub(crate) mod channels;
pub(crate) mod endpoint;
pub(crate) mod inbox;
pub(crate) mod messenger;
pub(crate) mod packet;
pub(crate) mod tcp;
