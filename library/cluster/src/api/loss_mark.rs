//! A mark that precedes a `State` in its snapshot if the state changes when it is loaded again, or
//! descends from a state that changed in this way. The module `consistency` explains why that
//! matters.

/// The prefix of a marked snapshot. It is unambiguous, because no encoded value begins with a zero.
pub(crate) const LOSS_MARK: [u8; 2] = [0, 0];

/// Returns the encoded state in a snapshot, without any mark.
pub fn without_loss_mark(snapshot: &[u8]) -> &[u8] {
    match snapshot {
        [0, 0, state @ ..] => state,
        // Release 0.3 also wrote marks with two digests.
        [0, 1, rest @ ..] => postcard::take_from_bytes::<[u64; 2]>(rest).map_or(rest, |(_, it)| it),
        _ => snapshot,
    }
}
