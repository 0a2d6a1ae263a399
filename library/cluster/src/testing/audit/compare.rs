//! Decides whether two stores have the same data.

use super::mistake::Mistake;
use super::spare::{Spare, Spares, write};
use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::scan::Scan;
use crate::protocol::snapshot::SnapshotData;
use std::any::Any;
use std::cell::Cell;
use std::fmt::Debug;

/// A `HashSet` of two elements keeps its order this many times in a row once in a billion.
const RELOADS: usize = 30;

/// What the test's view of a store has returned.
pub(crate) trait View: Any + Debug {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<V: Any + Debug + PartialEq> View for V {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// How the test looks at a store.
pub(crate) type Viewer<'a> = &'a dyn Fn(&dyn DynStore) -> Box<dyn View>;

/// What we can see of a store.
pub(super) struct Look {
    view: Box<dyn View>,
    pub(super) hashes: Hashes,
    is_value: bool,
}

#[derive(Default)]
pub(super) struct Hashes {
    pub(super) digest: Option<u64>,
    pub(super) scan: Option<u64>,
    fingerprint: Option<u64>,
    ordered: Option<u64>,
}

impl Hashes {
    fn of(store: &mut dyn DynStore) -> StoreResult<Hashes> {
        if store.is_value() {
            let fingerprint = run_scan(store.scan()?).unwrap_or_default();
            let ordered = store.snapshot()?.ordered_digest_of_value();
            return Ok(Hashes { fingerprint, ordered, ..Hashes::default() });
        }
        Ok(Hashes {
            digest: store.digest()?,
            scan: run_scan(store.scan()?)?,
            fingerprint: Some(store.snapshot()?.fingerprint()?),
            ordered: None,
        })
    }

    pub(super) fn has_digests_of(&self, other: &Hashes) -> bool {
        self.digest == other.digest && self.scan == other.scan
    }
}

pub(super) fn run_scan(scan: Option<Scan>) -> StoreResult<Option<u64>> {
    let Some(scan) = scan else { return Ok(None) };
    Ok(Some(scan.run(&|| false)?.in_any_order))
}

/// The store that we compare the others with, at one moment.
pub(super) struct Expected {
    pub(super) look: Look,
    pub(super) saved: SnapshotData,
}

pub(super) struct Comparer<'a> {
    stores: &'a Spares<'a>,
    view: Viewer<'a>,
    /// Whether equal data gives equal snapshots, apart from their order. If a store copies its
    /// files, that may not be so, and we only have its digest and the view.
    compares_snapshots: Cell<bool>,
}

impl<'a> Comparer<'a> {
    pub(super) fn new(stores: &'a Spares<'a>, view: Viewer<'a>) -> Self {
        Comparer { stores, view, compares_snapshots: Cell::new(true) }
    }

    pub(super) fn look(&self, spare: &mut Spare) -> StoreResult<Look> {
        let hashes = spare.call(Hashes::of)?;
        Ok(Look { view: (self.view)(&*spare.store), hashes, is_value: spare.store.is_value() })
    }

    pub(super) fn expected(&self, live: &mut Spare) -> StoreResult<Expected> {
        let saved = live.call(|store| write(store.snapshot()?))?;
        let look = self.look(live)?;
        if let Hashes { digest: Some(digest), scan: Some(scan), .. } = look.hashes
            && digest != scan
        {
            return Err(Mistake::WrongDigest.error(&format!("{digest} and {scan}"), false));
        }
        Ok(Expected { look, saved })
    }

    pub(super) fn expect(
        &self, live: &Expected, spare: &mut Spare, mistake: Mistake,
    ) -> StoreResult<()> {
        self.compare(live, &self.look(spare)?, mistake)
    }

    pub(super) fn compare(
        &self, live: &Expected, found: &Look, mistake: Mistake,
    ) -> StoreResult<()> {
        let Look { view, hashes, is_value } = &live.look;
        // A snapshot may show how the commands were grouped, as the segments of an index do.
        let goes_by_digest =
            mistake == Mistake::StaleRead && hashes.digest.or(hashes.scan).is_some();
        let snapshots_differ = found.hashes.fingerprint != hashes.fingerprint && !goes_by_digest;
        let evidence = if !found.view.equals(&**view) {
            &format!("it shows {:?} instead of {view:?}", found.view)
        } else if !found.hashes.has_digests_of(hashes) {
            "the digests differ"
        } else if snapshots_differ && self.trusts_snapshots(live)? {
            "the data differs"
        } else if found.hashes.ordered != hashes.ordered && self.trusts_order(live)? {
            "a list is in another order"
        } else {
            return Ok(());
        };
        Err(mistake.error(evidence, *is_value))
    }

    /// A new store has no old data, so only a quirk of its snapshots can make it look different.
    fn trusts_snapshots(&self, live: &Expected) -> StoreResult<bool> {
        if self.compares_snapshots.get() && !live.look.is_value {
            let mut new = self.stores.new_store()?;
            new.restore(&live.saved)?;
            let fingerprint = new.call(Hashes::of)?.fingerprint;
            self.compares_snapshots.set(fingerprint == live.look.hashes.fingerprint);
        }
        Ok(self.compares_snapshots.get())
    }

    /// Whether a state has its lists in the same order each time that it is loaded. With a
    /// `HashSet`, it does not.
    fn trusts_order(&self, live: &Expected) -> StoreResult<bool> {
        let mut copy = self.stores.new_store()?;
        for _ in 0..RELOADS {
            copy.restore(&live.saved)?;
            if copy.store.snapshot()?.ordered_digest_of_value() != live.look.hashes.ordered {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
