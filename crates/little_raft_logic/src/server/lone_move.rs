//! The move of a cluster's only voter.
//!
//! Any other node that starts at a new address can do no harm until the members accept it there
//! (see `moves`). The only voter needs nobody's consent: it elects itself at once, and so would its
//! old copy. We still let it lead, because the operator may have to remove a learner that is lost.
//! But until its move is committed, it does nothing that would be wrong if the old copy turned out
//! to be the real node:
//!
//! * It accepts no writes, and no membership changes except removals.
//! * It stops if the old copy is running, or if a learner has seen it run.
//! * It fails its health check.
//!
//! Since so much depends on it, we don't infer such a move from the network. The old address may be
//! forwarded to the new machine for a while, and behind NAT, a node that has not moved at all may be
//! unable to dial itself. Instead, **the only voter is moving whenever its own list and the roster
//! have different addresses for it.** `admin` refuses any change that would lead to that, so it only
//! happens when the operator restarts the node with a new list.

use super::moves::is_only_voter;
use super::peers::Peers;
use crate::proto::log::NodeRaft;

/// The steps of the move, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoneMove {
    /// We are dialing our old address and the learners. Any of them may prove that our state is out
    /// of date, so linearizable reads have to wait too.
    SeekingOriginal,
    /// A learner has not accepted us yet, so it would follow the old copy if that booted.
    AwaitingLearners,
    /// The new address may go into the log, but is not committed yet.
    Recording,
}

impl LoneMove {
    /// How far this node has got, or `None` if it is not moving or is not the only voter.
    pub(super) fn of(raft: &NodeRaft, peers: &Peers) -> Option<LoneMove> {
        let is_unrecorded = peers.may_have_moved();
        if !(is_unrecorded || peers.has_uncommitted_move()) || !is_only_voter(raft) {
            None
        } else if is_unrecorded && !peers.has_tried_all() {
            Some(LoneMove::SeekingOriginal)
        } else if is_unrecorded && !peers.reaches_all() {
            // A learner only subscribes to our messages once it has accepted this process.
            Some(LoneMove::AwaitingLearners)
        } else {
            Some(LoneMove::Recording)
        }
    }
}
