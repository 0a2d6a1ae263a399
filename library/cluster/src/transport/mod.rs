//! How packets get from one replica to another.
//!
//! ```text
//!     mailbox 1 ──► PacketSender ──► network ──► Inbox ──► PacketSender ──► mailbox 2
//! ```
//!
//! A network only ever sees bytes. It may lose, repeat and reorder packets, but it must not change
//! them.
//!
//! Read `packet`, `inbox` and `sender` first. `endpoint` wraps a messenger for users of the
//! core's two traits, and `channels` and `tcp` are the two networks.

pub(crate) mod inbox;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod sender;
pub(crate) mod split;
pub(crate) mod tcp;

pub use little_raft_system::streams::Stream;
pub use memory::ChannelNetwork;
pub use split::split_message;
#[cfg(feature = "tls")]
pub use tcp::tls::Tls;
pub use tcp::transport::Transport;
pub use tcp::{TcpNetwork, Traffic};
