//! Lets the readers of a feed share a page. Those that keep up have the same cursor, and all wake at once.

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
    /// The index in `lookup` may lag behind the database, and this count does not.
    total_changes: u64,
    page: Arc<Excerpt<()>>,
}

impl Pages {
    /// Arbitrary. It leaves room for a few feeds, and for readers that lag.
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
