//! How packets get from one replica to another.
//!
//! ```text
//!     mailbox 1 ──► PacketSender ──► network ──► Inbox ──► PacketSender ──► mailbox 2
//! ```
//!
//! A network only ever sees bytes. It may lose, repeat and reorder packets, but it must not change
//! them.
//!
//! Read `inbox`, `mailbox` and `sender` first. `memory` and `tcp` are the two networks.

pub(crate) mod inbox;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod sender;
pub(crate) mod split;
pub(crate) mod tcp;

pub use little_raft_system::streams::Stream;
pub use memory::ChannelNetwork;
pub use split::split_message;
pub use tcp::Traffic;
#[cfg(feature = "tls")]
pub use tcp::tls::Tls;
pub use tcp::transport::Transport;
