//! Limits the slow queries that run beside the writes.
//!
//! Most queries take microseconds, and run right on the state. A slow one would hold up every write
//! there, so it can [yield](crate::should_yield). It then starts again on a *view* of the state, in
//! a thread of its own. That does not weaken its consistency, because the view is taken between the
//! request and the answer.

use std::time::{Duration, Instant};

/// How many queries run on views at a time. Each has a thread, and keeps old data alive, so there
/// has to be some bound. Four is arbitrary.
const MAX_VIEWS: usize = 4;
/// A store cannot reuse the space that a view still sees, so none may live indefinitely.
pub(crate) const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Views {
    count: usize,
    /// Since when at least one view has been open without a break.
    busy_since: Option<Instant>,
}

impl Views {
    /// Returns whether there is room for another view, which then counts until [`end`](Self::end).
    ///
    /// Limiting the age of each view is not enough. SQLite can only reset its own write-ahead log
    /// while it has no readers, so slow queries that always overlap would fill the disk.
    pub(crate) fn try_begin(&mut self, now: Instant) -> bool {
        let busy_since = *self.busy_since.get_or_insert(now);
        let has_room = self.count < MAX_VIEWS && now - busy_since <= MAX_AGE;
        self.count += usize::from(has_room);
        has_room
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn end(&mut self) {
        self.count -= 1;
        if self.count == 0 {
            self.busy_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fifth_slow_query_gets_its_view_when_another_one_is_done() {
        let mut views = Views::default();
        let now = Instant::now();
        assert_eq!([(); 5].map(|()| views.try_begin(now)), [true, true, true, true, false]);
        views.end();
        assert!(views.try_begin(now));
    }

    #[test]
    fn views_that_always_overlap_get_a_break_after_a_minute() {
        let mut views = Views::default();
        let now = Instant::now();
        assert!(views.try_begin(now));
        assert!(!views.try_begin(now + 2 * MAX_AGE));
        views.end();
        assert!(views.try_begin(now + 2 * MAX_AGE));
    }
}
