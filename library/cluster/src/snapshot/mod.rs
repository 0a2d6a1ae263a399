//! Catches up a follower that is too far behind for the log (§7), with old entries if the leader
//! still has them on its disk, or with a snapshot if that is smaller.
//!
//! The core thinks that a snapshot fits into one message. We use that message as a mere
//! announcement, and the follower holds it back from its own core until it has fetched the bytes:
//!
//! ```text
//!     leader                                       follower
//!     InstallSnapshot { size, checksum }  ──────►
//!                                         ◄──────  Fetch { offset, length }   several at a time
//!     Chunk { offset, bytes }             ──────►  appends it to a file
//!                                                  verifies it, and gives the core the message
//! ```
//!
//! To the cores, this is just a slow network. The follower knows how far it has got, so it goes on
//! from there after a lost packet, a broken connection or its own restart.
//!
//! * `sender`: the leader's side.
//! * `receiver`: the follower's side.
//! * `log_cache`: a copy of the core's log.

pub(crate) mod log_cache;
pub(crate) mod receiver;
pub(crate) mod sender;
