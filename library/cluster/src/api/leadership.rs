//! The proof that a replica leads, for work that only the leader may do.

use super::error::Error;
use super::pending::{Pending, Waiters, Wakers};
use little_raft::Term;
use little_raft_system::sync::Mutex;
use std::fmt;
use std::sync::Arc;

/// Stands for "this replica leads in this term". Clones are cheap, and end together.
///
/// You get it from `wait_for_leadership` on a [`Handle`](crate::Handle::wait_for_leadership), on
/// [`Callers`](crate::endpoint::Callers::wait_for_leadership), or on a `Replicated`. By then, the
/// replica has applied all that earlier leaders committed.
///
/// **A leader can be replaced without knowing it,** for example while its process is paused. So pass
/// this value along with each decision. A write that you [submit as the
/// leader](crate::Handle::submit_as_leader) enters the log in this term or never, whereas a plain
/// `submit` would send it on to the next leader.
///
/// ```
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value = self.value.saturating_add(amount); self.value }
/// # }
/// # use little_raft_cluster::Error;
/// # let cluster = little_raft_cluster::testing::TestCluster::of(Sum::default(), 3);
/// # let replica = cluster.at_leader()?;
/// # let other = cluster.replica(replica.id() % 3 + 1).address();
/// let leadership = replica.wait_for_leadership().wait()?;
/// assert_eq!(replica.submit_as_leader(&leadership, 42).wait(), Ok(42));
///
/// replica.transfer_leadership(other).wait()?;
/// leadership.ended().wait()?;
/// assert_eq!(replica.submit_as_leader(&leadership, 1).wait(), Err(Error::LeadershipEnded));
/// # Ok::<(), Error>(())
/// ```
///
/// `docs/controllers.md` in the repository builds a controller with leases.
#[derive(Clone)]
pub struct Leadership {
    term: Term,
    end: Arc<Mutex<End>>,
}

#[derive(Default)]
struct End {
    /// `None` until the leadership has ended.
    result: Option<Result<(), Error>>,
    waiters: Waiters,
}

impl Leadership {
    pub(crate) fn new(term: Term) -> Leadership {
        Leadership { term, end: Arc::default() }
    }

    /// The term in which the replica leads.
    pub fn term(&self) -> Term {
        self.term
    }

    /// A number that is greater for each later leader. Send it along to an outside system, and let that
    /// system refuse any lower token than it has seen.
    ///
    /// The token is the term. A restored group counts its terms from the time in milliseconds, so
    /// tokens also grow across a restore, as long as the clocks are roughly right. If you implement
    /// the core's two traits yourself, a cluster that starts without a backup counts from 1.
    pub fn fencing_token(&self) -> u64 {
        self.term as u64
    }

    /// Whether the replica has stepped down or stopped. A leader that is paused or cut off learns of its
    /// successor late, so `false` proves nothing by itself. But if this is `false` after a linearizable
    /// read at this replica, no successor had been elected when that read began.
    pub fn has_ended(&self) -> bool {
        self.end.lock().result.is_some()
    }

    /// Resolves when the replica steps down. There is no timeout.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Fenced`] if the leadership ended because the replica stopped.
    pub fn ended(&self) -> Pending<()> {
        let mut end = self.end.lock();
        match end.result.clone() {
            Some(result) => Pending::done(result),
            None => end.waiters.add(),
        }
    }

    pub(crate) fn end(&self, result: Result<(), Error>, wakers: &mut Wakers) {
        let mut end = self.end.lock();
        end.waiters.resolve_all(&result, wakers);
        end.result = Some(result);
    }

    /// Whether both are clones of one `Leadership`. Comparing terms would not do, because two
    /// groups can be in the same term.
    pub(crate) fn is_same_as(&self, other: &Leadership) -> bool {
        Arc::ptr_eq(&self.end, &other.end)
    }
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Leadership");
        fields.field("term", &self.term).field("has_ended", &self.has_ended()).finish()
    }
}
