//! Follows a feed. The events are in the local state, and were committed before they got there, so a
//! reader needs no leader.

use super::{Handle, PendingRead};
use crate::api::cursor::{Cursor, Page};
use crate::api::error::Error;
use crate::api::feed::Feed;
use crate::api::store::Store;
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

/// Not part of the public API. What a store has of a feed.
#[derive(Debug)]
pub struct Excerpt<E> {
    /// The number of its oldest event.
    pub start: u64,
    /// The events from the number that we have asked for on. They don't matter if that one is trimmed.
    pub events: Vec<E>,
}

impl<E: Clone> Excerpt<E> {
    /// Up to `max_events` of a feed in memory.
    pub fn of(feed: &Feed<E>, from: u64, max_events: usize) -> Excerpt<E> {
        let events = feed.iter_from(from).take(max_events.max(1)).cloned().collect();
        Excerpt { start: feed.start(), events }
    }
}

/// # Feeds
impl<S: Store> Handle<S> {
    /// Returns up to `max_events` of the events after `cursor`, as soon as there is one. A `max_events` of
    /// 0 counts as 1. If no event comes within `timeout`, the page is empty. `feed` points to the [`Feed`] in your state.
    ///
    /// Go on from [`Page::next`], at this or any other replica, and you get each event once and in order.
    /// A replica that lags, or is cut off from the others, gives you the events later.
    ///
    /// # Errors
    /// [`Error::Trimmed`] or [`Error::Restored`] if you would miss events, [`Error::Stopped`] rather than
    /// wait at a replica that has stopped, and otherwise as for [`read_stale`](Self::read_stale).
    pub fn follow<E: Clone + Send + 'static>(
        &self, feed: impl Fn(&S) -> &Feed<E> + Send + Sync + 'static, cursor: Cursor,
        max_events: usize, timeout: Duration,
    ) -> PendingPage<E> {
        let read = move |store: &S| Ok(Excerpt::of(feed(store), cursor.number, max_events));
        self.follow_with(read, cursor, timeout)
    }

    /// The cursor in front of the event with this number. With the feed's [`end`](Feed::end), you only
    /// get new events. If you read your data in the same [`read`](Self::read), the events continue it
    /// without a gap.
    ///
    /// # Errors
    /// [`Error::NotCurrent`] if this replica is not a member yet.
    pub fn cursor_at(&self, number: u64) -> Result<Cursor, Error> {
        Ok(Cursor { group: self.group_id().ok_or(Error::NotCurrent)?, number })
    }

    /// The number of the event that follows a cursor, as for a command that [trims](Feed::trim_before)
    /// what a reader has handled.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the cursor is from before a restore, so that its number now belongs to
    /// another event. Otherwise as for [`cursor_at`](Self::cursor_at).
    pub fn number_of(&self, cursor: Cursor) -> Result<u64, Error> {
        if cursor != self.cursor_at(cursor.number)? && cursor != Cursor::default() {
            return Err(Error::Invalid(
                "this cursor is from before a restore, or from another group".into(),
            ));
        }
        Ok(cursor.number)
    }

    /// Not part of the public API. Like [`follow`](Self::follow), for a feed of any kind. `read` returns
    /// [`Error::NotCurrent`] to be called again after the next change.
    #[doc(hidden)]
    pub fn follow_with<E: Send + 'static>(
        &self, read: impl Fn(&S) -> Result<Excerpt<E>, Error> + Send + Sync + 'static,
        cursor: Cursor, timeout: Duration,
    ) -> PendingPage<E> {
        // A reader does not keep the replica running.
        let replica = Handle::<S> { shared: self.shared.clone(), owner: None, store: PhantomData };
        let began = system::now();
        let future = async move {
            let mut subscription = replica.subscribe();
            // The first update comes at once. Any change after it ends a wait.
            let mut update = subscription.changed().await;
            loop {
                let excerpt = PendingRead::new(&replica, None, &read).await.flatten();
                let page = excerpt.and_then(|excerpt| replica.page_of(excerpt, cursor));
                let is_worth_a_wait = match &page {
                    Ok(page) => page.events.is_empty(),
                    Err(error) => matches!(error, Error::NotCurrent | Error::NotMember(_)),
                };
                let remaining = timeout.saturating_sub(system::now() - began);
                match update {
                    Err(end) if is_worth_a_wait && end != Error::Timeout => return Err(end),
                    _ if !is_worth_a_wait || remaining.is_zero() => return page,
                    _ => update = subscription.changed_within(remaining).await,
                }
            }
        };
        PendingPage { future: Box::pin(future) }
    }

    fn page_of<E>(&self, excerpt: Excerpt<E>, cursor: Cursor) -> Result<Page<E>, Error> {
        let Excerpt { start, events } = excerpt;
        let oldest = self.cursor_at(start)?;
        if self.number_of(cursor).map_err(|_| Error::Restored { oldest })? < start {
            return Err(Error::Trimmed { oldest });
        }
        Ok(Page { next: Cursor { number: cursor.number + events.len() as u64, ..oldest }, events })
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
