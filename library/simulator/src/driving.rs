//! Helpers for code that drives a [`Raft`] step by step, without a `Replica` around it: this
//! simulator, the core's scripts, the model checker and the lab.

use little_raft::raft::Raft;
use little_raft::{LogUpdate, Membership, Message, ReplicaID};
use std::mem::take;
use std::time::Duration;

/// The work to do at the end of an iteration. Handle the fields in the order in which they appear.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ready<T, D = Vec<u8>> {
    /// Messages that promise nothing about the disk, and so may be sent before the fsync.
    pub before_persist: Vec<Message<T, D>>,
    /// What to persist. Call [`Raft::persisted`] once it is durable.
    pub update: Option<LogUpdate<T, D>>,
    /// Messages to send only once the update is durable, or right away if there is none.
    pub after_persist: Vec<Message<T, D>>,
}

/// Ends an iteration at the time `now`. Fires any timers that are due, and returns what you have to
/// send and persist.
///
/// Pass in nothing until you have called [`Raft::persisted`], just as a `Replica` takes no input
/// during an fsync.
///
/// ```
/// use little_raft::raft::Raft;
/// use little_raft_simulator::ready;
/// use std::{collections::BTreeSet, sync::Arc, time::Duration};
///
/// // The only replica of a cluster elects itself.
/// let voters = BTreeSet::from([1]);
/// let heartbeat = Duration::from_millis(100);
/// let election = Duration::from_millis(500)..=Duration::from_millis(1000);
/// let seed = 7;
/// let mut raft: Raft<&str> = Raft::new(1, voters, "no-op", heartbeat, election, seed);
/// let mut applied = Vec::new();
/// for iteration in 1..=25 {
///     // First pass in what has arrived.
///     raft.propose(Arc::new(vec!["hello"]));
///     // Then do what comes out.
///     let work = ready(&mut raft, iteration * Duration::from_millis(50));
///     // Send `work.before_persist`, persist `work.update`, and send `work.after_persist`.
///     raft.persisted();
///     while let Some((id, entry)) = raft.next_to_apply() {
///         applied.extend(entry.transitions.iter().copied());
///         raft.applied = id.index;
///     }
/// }
/// assert_eq!(applied[..3], ["no-op", "hello", "hello"]);
/// ```
pub fn ready<T: Clone, D: Clone>(raft: &mut Raft<T, D>, now: Duration) -> Ready<T, D> {
    // The protocol subtracts earlier times from the present one, so its clock must not go back,
    // even if the caller's does.
    raft.now = raft.now.max(now);
    raft.tick();
    Ready {
        before_persist: take(&mut raft.before_persist),
        update: raft.take_update(),
        after_persist: take(&mut raft.after_persist),
    }
}

/// Returns the membership of a new cluster with these voters and no learners.
pub fn initial_membership(voters: impl IntoIterator<Item = ReplicaID>) -> Membership {
    let mut membership = Membership::default();
    membership.voters.extend(voters);
    membership
}
