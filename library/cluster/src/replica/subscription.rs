//! Tells any number of subscribers that the leader or the state has changed.
//!
//! We only keep the latest update. A slow subscriber therefore costs no memory and holds up nobody.

use super::status::Watcher;
use crate::api::config::CENTURY;
use crate::api::error::Error;
use crate::api::health::Update;
use little_raft_system as system;
use little_raft_system::thread::block_on;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// A subscription to the changes of a replica's leader and state.
///
/// ```
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = ();
/// #     fn apply(&mut self, amount: i64) { self.value = self.value.saturating_add(amount); }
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
    watcher: Watcher,
    seen: Option<Update>,
}

/// The next update of a [`Subscription`]. Either [`wait`](Self::wait) for it, or `.await` it.
/// Dropping it loses no update.
#[derive(Debug)]
#[must_use = "this does nothing unless you wait for it"]
pub struct PendingUpdate<'a> {
    subscription: &'a mut Subscription,
    deadline: Instant,
    /// Whether the wait fails while the replica is cut off.
    needs_leader: bool,
}

impl Subscription {
    pub(crate) fn new(watcher: Watcher) -> Subscription {
        Subscription { watcher, seen: None }
    }

    /// Resolves with the latest update, as soon as it differs from the update that this
    /// subscription last returned. The first call resolves right away. Updates in between are
    /// skipped, and there is no timeout. Once the replica has stopped, the result is
    /// [`Error::Stopped`] or [`Error::Fenced`].
    pub fn changed(&mut self) -> PendingUpdate<'_> {
        PendingUpdate { needs_leader: false, ..self.changed_within(CENTURY) }
    }

    /// Like [`changed`](Self::changed), but fails with [`Error::Timeout`] if nothing changes in time.
    /// That can be 50 ms late, or ten times as much [for many groups](crate::Config::for_many_groups).
    /// It fails with [`Error::CutOff`] once the replica has had no leader for several election timeouts.
    pub fn changed_within(&mut self, timeout: Duration) -> PendingUpdate<'_> {
        let deadline = system::now() + timeout.min(CENTURY);
        PendingUpdate { subscription: self, deadline, needs_leader: true }
    }
}

impl PendingUpdate<'_> {
    /// Blocks this thread until there is an update.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Fenced`]. With a timeout, also [`Error::Timeout`] or
    /// [`Error::CutOff`].
    pub fn wait(self) -> Result<Update, Error> {
        block_on(self)
    }
}

impl Future for PendingUpdate<'_> {
    type Output = Result<Update, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let PendingUpdate { deadline, needs_leader, .. } = *self;
        let Subscription { watcher, seen } = &mut *self.subscription;
        let update = ready!(watcher.poll(context, deadline, |status| {
            let update = status.lifecycle.check_running().map(|()| status.update());
            let is_seen = update.as_ref().is_ok_and(|update| Some(*update) == *seen);
            if is_seen && needs_leader && status.is_cut_off {
                Some(Err(Error::CutOff))
            } else if is_seen {
                (system::now() >= deadline).then_some(Err(Error::Timeout))
            } else {
                Some(update)
            }
        }))?;
        *seen = Some(update);
        Poll::Ready(Ok(update))
    }
}
