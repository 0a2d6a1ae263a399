//! Follows a feed. The events are in the local state, and were committed before they got there, so a
//! reader needs no leader.

use super::{Handle, PendingRead};
use crate::api::cursor::{Cursor, Page};
use crate::api::error::Error;
use crate::api::excerpt::{Boundary, Excerpt, Lookup, Viewpoint};
use crate::api::feed::Feed;
use crate::api::store::Store;
use crate::util::rollout::Rollout;
use little_raft_system as system;
use little_raft_system::thread::block_on;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The next page of a feed. Either [`wait`](Self::wait) for it, or `.await` it on any runtime. Dropping
/// it loses no event.
#[must_use = "this does nothing unless you wait for it"]
pub struct PendingPage<E> {
    future: Pin<Box<dyn Future<Output = Result<Page<E>, Error>> + Send>>,
}

/// # Feeds
impl<S: Store> Handle<S> {
    /// Returns up to `max_events` of the events after `cursor`, as soon as there is one. A `max_events` of
    /// 0 counts as 1. If no event comes within `timeout`, the page is empty. `feed` points to the
    /// [`Feed`] in your state.
    ///
    /// Go on from [`Page::next`], at this or any other replica, and you get each event once and in order.
    /// A replica that lags gives you the events later.
    ///
    /// # Errors
    /// [`Error::Trimmed`] or [`Error::Restored`] if you would miss events. [`Error::CutOff`] or
    /// [`Error::Stopped`] rather than wait at a replica that gets no events, and otherwise as for
    /// [`read_stale`](Self::read_stale).
    pub fn follow<E: Clone + Send + 'static>(
        &self, feed: impl Fn(&S) -> &Feed<E> + Send + Sync + 'static, cursor: Cursor,
        max_events: usize, timeout: Duration,
    ) -> PendingPage<E> {
        let read = move |store: &S, lookup| Ok(feed(store).excerpt(lookup));
        self.follow_with(read, cursor, max_events, timeout)
    }

    /// The cursor in front of the event with this number. With the feed's [`end`](Feed::end), you only
    /// get new events. If you clone the feed in the [`read`](Self::read) that gets your data, the events
    /// continue that data without a gap.
    ///
    /// # Errors
    /// [`Error::NotCurrent`] if this replica is not a member yet.
    pub fn cursor_in<E>(&self, feed: &Feed<E>, number: u64) -> Result<Cursor, Error> {
        self.cursor_with(feed.boundary(number))
    }

    /// The number of the event that follows `cursor`, after checking the cursor against this
    /// replica's feed. Use the number in a command that [trims](Feed::trim_before) what a reader
    /// has handled.
    ///
    /// # Errors
    /// [`Error::Restored`] if the number belongs to other events, [`Error::NotCurrent`] if this replica
    /// does not have the reader's events yet, and otherwise as for [`read_stale`](Self::read_stale).
    pub fn number_in<E: Clone>(
        &self, feed: impl FnOnce(&S) -> &Feed<E>, cursor: Cursor,
    ) -> Result<u64, Error> {
        self.number_with(|store, lookup| Ok(feed(store).excerpt(lookup)), cursor)
    }

    /// Like [`cursor_in`](Self::cursor_in), but the cursor is not tied to one feed, so any feed of
    /// this group accepts it.
    ///
    /// # Errors
    /// As for [`cursor_in`](Self::cursor_in).
    pub fn cursor_at(&self, number: u64) -> Result<Cursor, Error> {
        self.cursor_with(Boundary { number, mark: None })
    }

    /// Like [`number_in`](Self::number_in), but only checks the cursor's group.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the cursor is from before a restore, and otherwise as for
    /// [`cursor_in`](Self::cursor_in).
    pub fn number_of(&self, cursor: Cursor) -> Result<u64, Error> {
        if self.viewpoint()?.is_foreign(cursor) {
            return Err(Error::Invalid(
                "this cursor is from before a restore, or from another group".into(),
            ));
        }
        Ok(cursor.number)
    }

    /// Not part of the public API. Like [`cursor_in`](Self::cursor_in), for a feed of any kind.
    #[doc(hidden)]
    pub fn cursor_with(&self, boundary: Boundary) -> Result<Cursor, Error> {
        Ok(self.viewpoint()?.cursor(boundary))
    }

    /// Not part of the public API. Like [`number_in`](Self::number_in), for a feed of any kind.
    #[doc(hidden)]
    pub fn number_with<E>(
        &self, read: impl FnOnce(&S, Lookup) -> Result<Excerpt<E>, Error>, cursor: Cursor,
    ) -> Result<u64, Error> {
        let viewpoint = self.viewpoint()?;
        let lookup = Lookup { max_events: 0, ..viewpoint.lookup(cursor, 0) };
        let excerpt = self.read_stale(|store| read(store, lookup))??;
        viewpoint.continues(cursor, &excerpt)?.then_some(cursor.number).ok_or(Error::NotCurrent)
    }

    /// Not part of the public API. Like [`follow`](Self::follow), for a feed of any kind. If `read`
    /// returns [`Error::NotCurrent`], we call it again after the next change.
    #[doc(hidden)]
    pub fn follow_with<E: Send + 'static>(
        &self, read: impl Fn(&S, Lookup) -> Result<Excerpt<E>, Error> + Send + Sync + 'static,
        cursor: Cursor, max_events: usize, timeout: Duration,
    ) -> PendingPage<E> {
        // This handle has no `owner`, so that a waiting reader does not keep the replica running.
        let replica = Handle::<S> { shared: self.shared.clone(), owner: None, store: PhantomData };
        let began = system::now();
        let future = async move {
            let mut subscription = replica.subscribe();
            // The first update comes at once. We take it before we read, so that any change after
            // the read wakes us.
            let mut update = subscription.changed().await;
            loop {
                // Take both the viewpoint and the excerpt under the store's lock, so that they
                // describe the same state.
                let read_page = |store: &S| {
                    let viewpoint = replica.viewpoint()?;
                    viewpoint.page(cursor, read(store, viewpoint.lookup(cursor, max_events))?)
                };
                let page = PendingRead::new(&replica, None, read_page).await.flatten();
                let is_worth_a_wait = match &page {
                    Ok(page) => page.events.is_empty(),
                    Err(error) => matches!(error, Error::NotCurrent | Error::NotMember(_)),
                };
                let remaining = timeout.saturating_sub(system::now() - began);
                match update {
                    _ if !is_worth_a_wait => return page,
                    Err(end) if end != Error::Timeout => return Err(end),
                    _ if replica.shared.status.read(|it| it.is_cut_off) => {
                        return Err(Error::CutOff);
                    }
                    _ if remaining.is_zero() => return page,
                    _ => update = subscription.changed_within(remaining).await,
                }
            }
        };
        PendingPage { future: Box::pin(future) }
    }

    fn viewpoint(&self) -> Result<Viewpoint, Error> {
        self.shared.status.read(|status| {
            let group = status.group_id.ok_or(Error::NotCurrent)?;
            let is_mixed = status.rollout == Rollout::Mixed;
            Ok(Viewpoint { group, applied: status.applied, is_mixed })
        })
    }
}

impl<E> PendingPage<E> {
    /// Blocks this thread until there are events, or the time is up.
    ///
    /// # Errors
    /// As for [`Handle::follow`].
    pub fn wait(self) -> Result<Page<E>, Error> {
        block_on(self)
    }
}

impl<E> Future for PendingPage<E> {
    type Output = Result<Page<E>, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.future.as_mut().poll(context)
    }
}

impl<E> fmt::Debug for PendingPage<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingPage").finish_non_exhaustive()
    }
}
