//! Checks that a reader's cursor belongs to the history of a feed, and builds the reader's next
//! page. This works for any kind of store, which only has to answer a `Lookup` with an `Excerpt`.

use super::cursor::{Cursor, Page, Parting, Uncompared};
use super::error::Error;
use super::mark::{Mark, tag_of};
use little_raft::Index;

/// Not part of the public API. What we ask a store about a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// The number of the first event that we want.
    pub from: u64,
    /// The most events to return.
    pub max_events: usize,
    /// If the cursor comes from another group, that group's ID, shortened to 32 bits as in the
    /// first number of `Mark::to_numbers`.
    pub other_group: Option<u32>,
    /// The store has applied at least this entry. Readers with equal lookups may share an answer.
    pub applied: Index,
}

/// Not part of the public API. The position just before an event.
#[derive(Clone, Copy, Debug)]
pub struct Boundary {
    /// The number of the event after this position.
    pub number: u64,
    /// The mark of the event before this position, if we have one.
    pub mark: Option<Mark>,
}

/// Not part of the public API. A store's answer to a [`Lookup`].
#[derive(Clone, Debug)]
pub struct Excerpt<E> {
    /// The position before the oldest event.
    pub start: Boundary,
    /// The number that the next event gets.
    pub end: u64,
    /// The mark of the event before `Lookup::from`, if we have one.
    pub mark: Option<Mark>,
    /// The events from `Lookup::from` on, with their marks. Ignored if event `from` was trimmed.
    pub events: Vec<(E, Option<Mark>)>,
    /// If event `Lookup::from` is gone although older events remain, the position before the next
    /// event that still exists.
    pub end_of_gap: Option<Boundary>,
    /// The position after the last event that `Lookup::other_group` pushed, if we know it.
    pub end_of_other_group: Option<Boundary>,
}

/// What we need to know about the replica that serves a reader.
#[derive(Clone, Copy)]
pub(crate) struct Viewpoint {
    pub(crate) group: u64,
    /// The store had applied at least this entry when we read it.
    pub(crate) applied: Index,
    /// Whether a member still runs release 0.4. That release cannot parse a cursor with a mark, so
    /// we hand out cursors without marks.
    pub(crate) is_mixed: bool,
}

impl<E> Excerpt<E> {
    /// The same excerpt, with other events.
    pub fn with_events<F>(&self, events: Vec<(F, Option<Mark>)>) -> Excerpt<F> {
        let Excerpt { start, end, mark, end_of_gap, end_of_other_group, .. } = *self;
        Excerpt { start, end, mark, events, end_of_gap, end_of_other_group }
    }
}

impl Viewpoint {
    pub(crate) fn cursor(self, Boundary { number, mark }: Boundary) -> Cursor {
        Cursor::new(self.group, number, if self.is_mixed { None } else { mark })
    }

    pub(crate) fn is_foreign(self, cursor: Cursor) -> bool {
        cursor.group != self.group && cursor != Cursor::default()
    }

    pub(crate) fn lookup(self, cursor: Cursor, max_events: usize) -> Lookup {
        let other_group = self.is_foreign(cursor).then(|| tag_of(cursor.group));
        Lookup {
            from: cursor.number,
            max_events: max_events.max(1),
            other_group,
            applied: self.applied,
        }
    }

    /// Checks that the events before `cursor` are the ones in our feed. Returns `false` if this
    /// replica lags too far behind the reader to tell.
    ///
    /// # Errors
    /// [`Error::Restored`] if the cursor belongs to another history.
    pub(crate) fn continues<E>(self, cursor: Cursor, excerpt: &Excerpt<E>) -> Result<bool, Error> {
        let is_match = cursor.mark().zip(excerpt.mark).map(|(seen, ours)| seen.matches(ours));
        let restored = |is_other_group, unseen: Option<Boundary>| {
            let unseen = self.cursor(unseen.unwrap_or(excerpt.start));
            let parting = Parting { is_other_group, number: unseen.number, mark: unseen.mark() };
            Error::Restored { oldest: self.cursor(excerpt.start).with_parting(parting) }
        };
        if self.is_foreign(cursor) {
            let own = Boundary { number: cursor.number, mark: excerpt.mark };
            let unseen = match excerpt.end_of_other_group {
                _ if is_match == Some(true) => Some(own),
                Some(end) if end.number < cursor.number => may_follow(cursor, end).then_some(end),
                Some(_) if is_match.is_none() => Some(own),
                _ => None,
            };
            return Err(restored(true, unseen));
        }
        let Some(seen) = cursor.mark() else { return Ok(true) };
        if is_match == Some(true) {
            return Ok(true);
        }
        if seen.group == tag_of(self.group) && seen.index > self.applied as u64 {
            return Ok(false);
        }
        if is_match == Some(false) || cursor.number > excerpt.end {
            return Err(restored(false, None));
        }
        Ok(true)
    }

    /// Returns the page after `cursor`. The page is empty while this replica lags behind the
    /// reader.
    pub(crate) fn page<E>(self, cursor: Cursor, excerpt: Excerpt<E>) -> Result<Page<E>, Error> {
        let unmoved = self.cursor(Boundary { number: cursor.number, mark: cursor.mark() });
        if !self.continues(cursor, &excerpt)? {
            return Ok(Page { events: Vec::new(), next: unmoved, marks: Uncompared::default() });
        }
        let next = excerpt.end_of_gap.unwrap_or(excerpt.start);
        if cursor.number < next.number {
            return Err(Error::Trimmed { oldest: self.cursor(next) });
        }
        let (events, mut marks): (Vec<_>, Vec<_>) = excerpt.events.into_iter().unzip();
        if self.is_mixed {
            marks.fill(None);
        }
        let number = cursor.number + events.len() as u64;
        let mark = marks.last().copied().unwrap_or(unmoved.mark().or(excerpt.mark));
        Ok(Page { events, next: self.cursor(Boundary { number, mark }), marks: Uncompared(marks) })
    }
}

/// Whether a reader whose cursor is from before a restore may have been following this feed. The
/// cursor points beyond `end`, where the backup's events end, so the reader's last event should be
/// no older than the backup's last event. If it is older, the cursor belongs to another feed, such
/// as one that this feed replaced.
fn may_follow(cursor: Cursor, end: Boundary) -> bool {
    let marks = cursor.mark().zip(end.mark);
    marks.is_none_or(|(seen, last)| seen.group == last.group && seen.index >= last.index)
}
