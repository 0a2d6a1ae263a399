//! How replicas reach each other.
//!
//! A [`Host`](crate::Host) uses TCP, with the secret in `RAFT_SECRET`. Give it a [`Transport`] to
//! add TLS, to listen at another address, or to carry its traffic over a [`Stream`] of your own.
//! [`ChannelNetwork`] connects replicas within one process, for tests. If you write a whole network
//! yourself, [`split_message`] keeps the core's messages small.

//     replica 1 ──► PacketSender ──► network ──► Mailbox ──► PacketSender ──► replica 2
//
// A network only ever sees bytes. It may lose, repeat and reorder packets, but it must not change
// them.
//
// * `inbox`: the packets and peer events that wait for a replica.
// * `mailbox`: holds the inbox, and lets other threads wake or halt the replica.
// * `notices`: the warnings about a host's connections.
// * `sender`: the replica's own end, which sends packets and empties the inbox.
// * `split`: cuts long messages into short ones.
// * `memory`, `tcp`: the two networks.

pub(crate) mod inbox;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod notices;
pub(crate) mod sender;
pub(crate) mod split;
pub(crate) mod tcp;

#[doc(hidden)]
pub use crate::api::address::is_loopback;
pub use little_raft_system::streams::Stream;
pub use memory::ChannelNetwork;
pub use split::split_message;
pub use tcp::Traffic;
#[cfg(feature = "tls")]
pub use tcp::tls::Tls;
pub use tcp::transport::Transport;

pub use little_raft_system::streams::bind;
