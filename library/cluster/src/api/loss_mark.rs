//! A mark that precedes a `State` in its snapshot if the state changes when it is loaded again, or
//! descends from a state that changed in this way. The module `consistency` explains why that
//! matters.

use serde::{Deserialize, Serialize};

/// No encoded value begins with this byte.
const FIRST_BYTE: u8 = 0;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum LossMark {
    /// The state descends from a snapshot with a mark.
    Inherited,
    /// The state has lost something in this snapshot, and in no earlier one.
    First(DigestChange),
}

/// The digest of a state that was stored, and the digest of the copy that the writer read back.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DigestChange {
    pub(crate) stored: u64,
    pub(crate) loaded: u64,
}

impl LossMark {
    /// Two tags, and two numbers of up to ten bytes.
    pub(crate) const MAX_BYTES: u64 = 22;

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        postcard::serialize_with_flavor(&self, vec![FIRST_BYTE]).expect("a vector can grow")
    }

    /// Splits a snapshot into its mark, if it has one, and the encoded state.
    pub(crate) fn split(snapshot: &[u8]) -> (Option<LossMark>, &[u8]) {
        match snapshot.strip_prefix(&[FIRST_BYTE]).map(postcard::take_from_bytes) {
            Some(Ok((mark, state))) => (Some(mark), state),
            _ => (None, snapshot),
        }
    }
}

impl DigestChange {
    /// Turns the digest of a loaded state into the digest that the state had before it was stored.
    /// If a build reads the snapshot differently than the writer did, `digest` is returned
    /// unchanged, so the difference still shows.
    pub(crate) fn undo(self, digest: u64) -> u64 {
        if digest == self.loaded { self.stored } else { digest }
    }
}
