//! Decides whether two stores have the same data.

use super::mistake::{AuditFailure, Checked, Evidence, Mistake};
use super::spare::{Spare, Spares, View, write};
use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::scan::Scan;
use crate::api::store::AnyOutcome;
use crate::protocol::snapshot::SnapshotData;
use little_raft_codec::Outline;
use std::cell::Cell;

/// How often we reload a state to see whether its order changes. The chance that a `HashSet` of two
/// elements keeps its order every time is one in a billion.
const RELOADS: usize = 30;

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
    fn of(store: &mut dyn DynStore, with_snapshot: bool) -> StoreResult<Hashes> {
        if store.is_value() {
            let fingerprint = run_scan(store.scan()?).unwrap_or_default();
            let ordered = store.digest_of_value(/* in_order */ true);
            return Ok(Hashes { fingerprint, ordered, ..Hashes::default() });
        }
        Ok(Hashes {
            digest: store.digest()?,
            scan: run_scan(store.scan()?)?,
            fingerprint: with_snapshot.then(|| store.snapshot()?.fingerprint()).transpose()?,
            ordered: None,
        })
    }

    pub(super) fn has_digests_of(&self, other: &Hashes) -> bool {
        self.digest == other.digest && self.scan == other.scan
    }
}

pub(super) fn run_scan(scan: Option<Scan>) -> StoreResult<Option<u64>> {
    let Some(scan) = scan else { return Ok(None) };
    Ok(Some(scan.run(&|| false)?))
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

    /// For a store whose digest covers all its data.
    pub(super) fn by_digest(stores: &'a Spares<'a>) -> Self {
        Comparer { stores, view: &|_| Box::new(()), compares_snapshots: Cell::new(false) }
    }

    pub(super) fn view_outcomes(&self, outcomes: Vec<AnyOutcome>) -> Vec<Box<dyn View>> {
        outcomes.into_iter().map(self.stores.view_outcome).collect()
    }

    pub(super) fn look(&self, spare: &mut Spare) -> Checked<Look> {
        let with_snapshot = self.compares_snapshots.get();
        let hashes = spare.call(|store| Hashes::of(store, with_snapshot))?;
        Ok(Look { view: (self.view)(&*spare.store), hashes, is_value: spare.store.is_value() })
    }

    pub(super) fn expected(&self, live: &mut Spare) -> Checked<Expected> {
        let saved = live.save()?;
        let look = self.look(live)?;
        if let Hashes { digest: Some(digest), scan: Some(scan), .. } = look.hashes
            && digest != scan
        {
            return Err(Mistake::WrongDigest.because(format!("{digest} and {scan}")));
        }
        Ok(Expected { look, saved })
    }

    pub(super) fn expect(&self, live: &Expected, spare: &mut Spare, mistake: Mistake) -> Checked {
        let found = self.look(spare)?;
        let mut evidence = Vec::new();
        if let Some(difference) = self.compare_hashes(live, &found.hashes, mistake)? {
            let outlines = outline_of(&spare.save()?).zip(outline_of(&live.saved));
            let place = outlines.and_then(|(found, expected)| found.difference(&expected));
            evidence.push(place.unwrap_or(difference.into()));
        }
        if !found.view.equals(&*live.look.view) {
            evidence.push(format!("it shows {:?} instead of {:?}", found.view, live.look.view));
        }
        if evidence.is_empty() { Ok(()) } else { Err(mistake.because(evidence.join(", and "))) }
    }

    /// Says how the hashes differ.
    fn compare_hashes(
        &self, live: &Expected, found: &Hashes, mistake: Mistake,
    ) -> Checked<Option<&'static str>> {
        let hashes = &live.look.hashes;
        // A snapshot may show how the commands were grouped, as the segments of an index do.
        let goes_by_digest =
            mistake == Mistake::StaleRead && hashes.digest.or(hashes.scan).is_some();
        let snapshots_differ = found.fingerprint != hashes.fingerprint && !goes_by_digest;
        Ok(if !found.has_digests_of(hashes) {
            Some("the digests differ")
        } else if snapshots_differ && self.trusts_snapshots(live)? {
            Some("the data differs")
        } else if found.ordered != hashes.ordered && self.trusts_order(live)? {
            Some("a list is in a different order")
        } else {
            None
        })
    }

    /// A new store has no old data, so only a quirk of its snapshots can make it look different.
    fn trusts_snapshots(&self, live: &Expected) -> Checked<bool> {
        if self.compares_snapshots.get() && !live.look.is_value {
            let mut new = self.stores.new_store()?;
            new.restore(&live.saved)?;
            let fingerprint = self.look(&mut new)?.hashes.fingerprint;
            self.compares_snapshots.set(fingerprint == live.look.hashes.fingerprint);
        }
        Ok(self.compares_snapshots.get())
    }

    /// Whether a state has its lists in the same order each time that it is loaded. With a
    /// `HashSet`, it does not.
    fn trusts_order(&self, live: &Expected) -> Checked<bool> {
        let mut copy = self.stores.new_store()?;
        for _ in 0..RELOADS {
            copy.restore(&live.saved)?;
            if copy.store.digest_of_value(/* in_order */ true) != live.look.hashes.ordered {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Compares the outcomes of the same commands in two stores.
pub(super) fn compare_outcomes(
    expected: &[Box<dyn View>], found: &[Box<dyn View>], mistake: Mistake,
) -> Checked {
    for (command, (expected, found)) in expected.iter().zip(found).enumerate() {
        if found.equals(&**expected) {
            continue;
        }
        // An outcome with a NaN is not even equal to itself, so we go by how it is printed.
        let is_comparable = expected.equals(&**expected);
        let [found, expected] = [found, expected].map(|outcome| format!("{outcome:?}"));
        if is_comparable || found != expected {
            let evidence = Evidence::Outcomes { found, expected };
            return Err(AuditFailure { mistake, evidence, command: Some(command) });
        }
    }
    Ok(())
}

/// `None` unless this is a `State`.
pub(crate) fn outline(store: &dyn DynStore) -> Option<Outline> {
    if !store.is_value() {
        return None;
    }
    outline_of(&write(store.snapshot().ok()?).ok()?)
}

/// `None` if a store has a format of its own.
fn outline_of(saved: &SnapshotData) -> Option<Outline> {
    let mut bytes = Vec::new();
    saved.reader(0).read_to_end(&mut bytes).ok()?;
    Outline::of_encoded(&bytes)
}
