//! A cache of feed pages. Readers that have caught up all have the same cursor and wake up
//! together, so we only look their page up once.

use crate::error::Result;
use little_raft_methods::macros::{Excerpt, Lookup};
use std::cell::RefCell;
use std::sync::Arc;

/// The pages that readers have asked for since the latest change.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    latest: RefCell<Vec<SharedPage>>,
}

#[derive(Debug)]
struct SharedPage {
    table: &'static str,
    lookup: Lookup,
    /// SQLite's `total_changes()` when we read the page. We detect a stale page by this count,
    /// because the applied index in `lookup` may lag behind the database.
    total_changes: u64,
    page: Arc<Excerpt<()>>,
}

impl Pages {
    /// How many pages we cache. The value is arbitrary, and leaves room for a few feeds, and for
    /// readers that lag.
    const CAPACITY: usize = 16;

    pub(crate) fn get(
        &self, table: &'static str, lookup: Lookup, total_changes: u64,
        read: impl FnOnce() -> Result<Excerpt<()>>,
    ) -> Result<Arc<Excerpt<()>>> {
        let mut latest = self.latest.borrow_mut();
        latest
            .retain(|it| it.total_changes == total_changes && it.lookup.applied == lookup.applied);
        if let Some(shared) = latest.iter().find(|it| it.lookup == lookup && it.table == table) {
            return Ok(shared.page.clone());
        }
        let page = Arc::new(read()?);
        if latest.len() == Self::CAPACITY {
            latest.remove(0);
        }
        latest.push(SharedPage { table, lookup, total_changes, page: page.clone() });
        Ok(page)
    }
}
