//! The types that replicas send to each other or store. They are kept apart from their handlers, so
//! that no feature has to import another.
//!
//! * `message`: every message between two replicas.
//! * `discovery`: the header of each packet, and how replicas find each other.
//! * `stats`: what replicas report about their health.
//! * `packet`: an encoded message, as a transport sees it.
//! * `commands`, `entry`: what the log holds.
//! * `backlog`: how a follower that is too far behind declines entries.
//! * `convert`: the core's types with a user's transitions, or with their bytes.
//! * `encodings`: those bytes, on their way from a caller to each peer and each disk.
//! * `check`: the digests of the consistency check.
//! * `nomination`: the learners that are to become voters.
//! * `snapshot`: the bytes of a snapshot, and the messages that transfer them.
//! * `meta`: a replica's metadata, including its incarnation history.
//! * `identity`: the IDs that tie a log or a connection to its owner.
//! * `trailing`: fields that an earlier release does not know.

pub(crate) mod backlog;
pub mod check;
pub(crate) mod commands;
pub(crate) mod convert;
pub(crate) mod discovery;
pub(crate) mod encodings;
pub(crate) mod entry;
pub(crate) mod identity;
pub(crate) mod message;
pub(crate) mod meta;
pub(crate) mod nomination;
pub(crate) mod packet;
pub(crate) mod snapshot;
pub(crate) mod stats;
pub(crate) mod trailing;
