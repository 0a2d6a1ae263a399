//! The consistency check, which finds and fences a replica whose state differs from a quorum's.
//!
//! * `replica`: every replica's part. Start here, because it explains the protocol.
//! * `leader`: collects the digests, and holds back snapshots that may have diverged.
//! * `release`: identifies the program, because only digests from the same release are compared.

pub(crate) mod leader;
pub(crate) mod release;
pub(crate) mod replica;
