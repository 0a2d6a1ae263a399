//! Tells any number of subscribers that the leader or the state has changed.
//!
//! We only keep the latest update. A slow subscriber therefore costs no memory and holds up nobody.

use super::error::Error;
use little_raft::{Index, ReplicaID, Term};
use little_raft_system::sync::{Mutex, MutexGuard};
use little_raft_system::thread::block_on;
use std::collections::BTreeMap;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// What a subscriber is told about its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The leader, if this replica is hearing from one.
    pub leader: Option<ReplicaID>,
    /// The replica's current term. It shows that a leader has lost its office and won it back, and
    /// it can fence a leader's commands; see [`Store::apply`](crate::Store::apply).
    pub term: Term,
    /// The index up to which the log has been applied here. It grows whenever the state changes,
    /// and is 0 while [`Handle::read_stale`](crate::Handle::read_stale) has nothing to show.
    pub applied: Index,
}

/// A subscription to the changes of a replica's leader and state.
///
/// ```
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = ();
/// #     fn apply(&mut self, amount: i64) { self.value += amount; }
/// # }
/// # let cluster = little_raft_cluster::testing::TestCluster::of(Sum::default(), 3);
/// # let replica = cluster.replica(1);
/// let mut subscription = replica.subscribe();
/// cluster.submit(42)?;
/// while replica.read_stale(|sum| sum.value) != Ok(42) {
///     subscription.changed().wait()?;
/// }
/// # Ok::<(), little_raft_cluster::Error>(())
/// ```
#[derive(Debug)]
pub struct Subscription {
    id: u64,
    latest: Arc<Mutex<Latest>>,
    seen: Option<Update>,
}

/// The next update of a [`Subscription`]. Either [`wait`](Self::wait) for it, or `.await` it.
/// Dropping it loses no update.
#[derive(Debug)]
#[must_use = "this does nothing unless you wait for it"]
pub struct PendingUpdate<'a> {
    subscription: &'a mut Subscription,
}

/// The replica's side of all its subscriptions.
#[derive(Default)]
pub(crate) struct Publisher {
    latest: Arc<Mutex<Latest>>,
}

#[derive(Debug, Default)]
struct Latest {
    update: Update,
    /// Why the replica has stopped, once it has.
    stop: Option<Error>,
    /// The subscriptions that are waiting, by their IDs.
    waiting: BTreeMap<u64, Waker>,
    subscriptions_made: u64,
}

impl Publisher {
    pub(crate) fn subscribe(&self) -> Subscription {
        let mut latest = self.latest.lock();
        latest.subscriptions_made += 1;
        Subscription { id: latest.subscriptions_made, latest: self.latest.clone(), seen: None }
    }

    pub(crate) fn publish(&self, edit: impl FnOnce(&mut Update)) {
        let mut latest = self.latest.lock();
        let before = latest.update;
        edit(&mut latest.update);
        if latest.update != before {
            unlock_and_wake(latest);
        }
    }

    pub(crate) fn stop(&self, reason: Error) {
        let mut latest = self.latest.lock();
        latest.stop.get_or_insert(reason);
        unlock_and_wake(latest);
    }
}

fn unlock_and_wake(mut latest: MutexGuard<'_, Latest>) {
    let waiting = take(&mut latest.waiting);
    drop(latest);
    waiting.into_values().for_each(Waker::wake);
}

impl Subscription {
    /// Resolves with the latest update, as soon as that differs from the one that it returned last.
    /// The first call resolves right away. Updates in between are skipped, and there is no timeout.
    /// Once the replica has stopped, the result is [`Error::Stopped`] or [`Error::Fenced`].
    pub fn changed(&mut self) -> PendingUpdate<'_> {
        PendingUpdate { subscription: self }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.latest.lock().waiting.remove(&self.id);
    }
}

impl PendingUpdate<'_> {
    /// Blocks this thread until there is an update.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Fenced`].
    pub fn wait(self) -> Result<Update, Error> {
        block_on(self)
    }
}

impl Future for PendingUpdate<'_> {
    type Output = Result<Update, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Subscription { id, latest, seen } = &mut *self.subscription;
        let mut latest = latest.lock();
        if let Some(reason) = &latest.stop {
            return Poll::Ready(Err(reason.clone()));
        }
        if *seen != Some(latest.update) {
            *seen = Some(latest.update);
            return Poll::Ready(Ok(latest.update));
        }
        latest.waiting.insert(*id, context.waker().clone());
        Poll::Pending
    }
}
