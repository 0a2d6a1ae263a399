//! Looks for mistakes in a user's store that a short test would only hit by luck, because they need
//! a snapshot at just the wrong moment.
//!
//! We apply the test's commands again, first in their order and then at random, to three stores of
//! our own. Two only ever apply commands. The third is loaded from a snapshot before each one.
//! Nothing here involves Raft, so each difference has few possible causes, and we can name them.

use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::progress::{Meters, SnapshotTask};
use crate::api::snapshot_writer::{Encoder, SnapshotWriter};
use crate::api::store::Position;
use crate::protocol::snapshot::{SnapshotData, write_to_memory};
use bytes::Bytes;
use little_raft::{ReplicaID, Term};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::any::Any;
use std::fmt::Debug;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// We try this many random histories of this many commands. That is enough for the types that
/// `docs/guide.md` lists.
const HISTORIES: usize = 8;
const HISTORY_LENGTH: usize = 32;
/// A large or slow store gets fewer commands, so that its tests stay quick.
const BUDGET: Duration = Duration::from_secs(2);
/// A `HashSet` of two elements keeps its order this many times in a row once in a billion.
const RELOADS: usize = 30;

/// A command from the test's log.
#[derive(Clone)]
pub(super) struct Recorded {
    pub(super) term: Term,
    pub(super) command: Bytes,
}

/// Opens stores that no replica uses.
pub(super) struct Spares<'a> {
    pub(super) open: &'a dyn Fn(ReplicaID) -> StoreResult<Box<dyn DynStore>>,
    pub(super) next_id: &'a AtomicUsize,
}

impl Spares<'_> {
    fn new_id(&self) -> ReplicaID {
        self.next_id.fetch_add(1, Relaxed)
    }

    fn new_store(&self) -> StoreResult<Box<dyn DynStore>> {
        (self.open)(self.new_id())
    }
}

pub(super) struct Audit<'a> {
    stores: &'a Spares<'a>,
    /// How the test looks at a store.
    view: &'a dyn Fn(&dyn DynStore) -> Box<dyn View>,
    live: Box<dyn DynStore>,
    twin: Box<dyn DynStore>,
    loaded: Box<dyn DynStore>,
    /// Whether equal data gives equal snapshots, apart from their order. If a store copies its
    /// files, that may not be so, and we only have its digest and the view.
    compares_snapshots: bool,
}

/// What the test's view of a store has returned.
pub(super) trait View: Any + Debug {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<V: Any + Debug + PartialEq> View for V {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// What we can see of a store.
struct Look {
    view: Box<dyn View>,
    digest: Option<u64>,
    fingerprint: Option<u64>,
    ordered: Option<u64>,
}

/// The live store at one moment.
struct Expected {
    look: Look,
    saved: SnapshotData,
}

#[derive(Clone, Copy)]
enum Mistake {
    Incomplete,
    OldData,
    Late,
    NotDeterministic,
    NotDurable,
}

impl<'a> Audit<'a> {
    /// The error names the mistake.
    pub(super) fn run(
        stores: &'a Spares<'a>, view: &'a dyn Fn(&dyn DynStore) -> Box<dyn View>,
        commands: &[Recorded],
    ) -> StoreResult<()> {
        let deadline = Instant::now() + BUDGET;
        let mut audit = Audit {
            stores,
            view,
            live: stores.new_store()?,
            twin: stores.new_store()?,
            loaded: stores.new_store()?,
            compares_snapshots: true,
        };
        let initial = write(audit.live.snapshot()?)?;
        // The seed is fixed, so that a test does not fail only now and then.
        let mut random = Xoshiro256PlusPlus::seed_from_u64(0);
        let mut history = Vec::from_iter(commands.iter().take(HISTORIES * HISTORY_LENGTH));
        for _ in 0..=HISTORIES {
            for store in [&mut *audit.live, &mut *audit.twin, &mut *audit.loaded] {
                restore(store, &initial)?;
            }
            for recorded in history {
                audit.step(recorded)?;
                if Instant::now() >= deadline {
                    return audit.reopen();
                }
            }
            let draws = if commands.is_empty() { 0 } else { HISTORY_LENGTH };
            history =
                (0..draws).map(|_| &commands[random.random_range(0..commands.len())]).collect();
        }
        audit.reopen()
    }

    fn step(&mut self, recorded: &Recorded) -> StoreResult<()> {
        let frozen = self.live.snapshot()?;
        let before = self.expected()?;
        restore(&mut *self.loaded, &before.saved)?;
        self.expect(&before, &self.look(&*self.loaded)?, Mistake::Incomplete)?;

        apply(&mut *self.live, recorded)?;
        apply(&mut *self.twin, recorded)?;
        apply(&mut *self.loaded, recorded)?;
        let after = self.expected()?;
        let after_loading = self.look(&*self.loaded)?;

        // Going back shows whether a restore removes the data that the snapshot does not have.
        restore(&mut *self.loaded, &before.saved)?;
        self.expect(&before, &self.look(&*self.loaded)?, Mistake::OldData)?;
        restore(&mut *self.loaded, &write(frozen)?)?;
        self.expect(&before, &self.look(&*self.loaded)?, Mistake::Late)?;
        self.expect(&after, &self.look(&*self.twin)?, Mistake::NotDeterministic)?;
        self.expect(&after, &after_loading, Mistake::Incomplete)
    }

    /// A store that comes back with its position must also have its data.
    fn reopen(&mut self) -> StoreResult<()> {
        let expected = self.expected()?;
        let id = self.stores.new_id();
        let mut store = (self.stores.open)(id)?;
        restore(&mut *store, &expected.saved)?;
        store.commit(Position::NOWHERE, true)?;
        drop(store);
        let store = (self.stores.open)(id)?;
        if store.committed()?.is_none() {
            return Ok(());
        }
        self.expect(&expected, &self.look(&*store)?, Mistake::NotDurable)
    }

    fn expected(&self) -> StoreResult<Expected> {
        Ok(Expected { saved: write(self.live.snapshot()?)?, look: self.look(&*self.live)? })
    }

    fn look(&self, store: &dyn DynStore) -> StoreResult<Look> {
        Ok(Look {
            view: (self.view)(store),
            digest: if store.is_value() {
                None
            } else {
                store.digest_or_scan()?.map(|it| it.in_any_order)
            },
            fingerprint: fingerprint(store)?,
            ordered: store.snapshot()?.ordered_digest_of_value(),
        })
    }

    fn expect(&mut self, live: &Expected, found: &Look, mistake: Mistake) -> StoreResult<()> {
        let expected = &live.look;
        let evidence = if !found.view.equals(&*expected.view) {
            format!("it shows {:?} instead of {:?}", found.view, expected.view)
        } else if found.digest != expected.digest {
            "the digests differ".into()
        } else if found.fingerprint != expected.fingerprint && self.trusts_snapshots(live)? {
            "the data differs".into()
        } else if found.ordered != expected.ordered && self.trusts_order(live)? {
            "a list is in another order".into()
        } else {
            return Ok(());
        };
        let (symptom, cause) = mistake.describe(self.live.is_value());
        Err(format!("{symptom} ({evidence}). The likely cause is {cause}").into())
    }

    /// A new store has no old data, so only a quirk of its snapshots can make it look different.
    fn trusts_snapshots(&mut self, live: &Expected) -> StoreResult<bool> {
        if self.compares_snapshots && !self.live.is_value() {
            let mut new = self.stores.new_store()?;
            restore(&mut *new, &live.saved)?;
            self.compares_snapshots = fingerprint(&*new)? == live.look.fingerprint;
        }
        Ok(self.compares_snapshots)
    }

    /// Whether a state has its lists in the same order each time that it is loaded. With a
    /// `HashSet`, it does not.
    fn trusts_order(&self, live: &Expected) -> StoreResult<bool> {
        let mut copy = self.stores.new_store()?;
        for _ in 0..RELOADS {
            restore(&mut *copy, &live.saved)?;
            if copy.snapshot()?.ordered_digest_of_value() != live.look.ordered {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Mistake {
    /// What we have seen, and its likely cause.
    fn describe(self, is_value: bool) -> (&'static str, &'static str) {
        const LOADED: &str = "a copy that was loaded from a snapshot differs from its original";
        match self {
            Mistake::Incomplete if is_value => (
                LOADED,
                "a skipped field, or a type that does not store all of its inner order, such as a \
                 priority queue, an arena or a graph",
            ),
            Mistake::Incomplete => (
                LOADED,
                "data that the snapshot leaves out, or a cache or a digest that `restore` does not \
                 rebuild",
            ),
            Mistake::OldData => (
                "what a restore leaves depends on what the store had before",
                "a `restore` that does not remove the old data first, or leaves a cache as it was",
            ),
            Mistake::Late if is_value => (
                "a clone has changed along with its original, so a snapshot would have commands \
                 that are then applied again",
                "data that clones share, as in an `Arc<Mutex<_>>`: use `Arc::make_mut`, or \
                 implement `Store`",
            ),
            Mistake::Late => (
                "a snapshot has a command that was applied after `snapshot` had returned",
                "a snapshot that is taken late: freeze a view before you call \
                 `SnapshotWriter::new`, and keep its closure away from the live data",
            ),
            Mistake::NotDurable => (
                "a store that was opened again has kept its position, but not its data",
                "a `commit` that does not store what `restore` has written, or a cache or a digest \
                 that is not loaded when the store is opened",
            ),
            Mistake::NotDeterministic => (
                "two copies differ after the same commands",
                "an `apply` that is not deterministic: look for clocks, random numbers, the order \
                 of a `HashMap`, and data that the copies share",
            ),
        }
    }
}

fn apply(store: &mut dyn DynStore, Recorded { term, command }: &Recorded) -> StoreResult<()> {
    Ok(store.apply_all(&[(command.clone(), *term)], Position::NOWHERE, false).map(drop)?)
}

fn restore(store: &mut dyn DynStore, saved: &SnapshotData) -> StoreResult<()> {
    store.restore(&mut saved.reader(0))?;
    Ok(store.commit(Position::NOWHERE, false)?)
}

/// Fails if the snapshot cannot be written, or if a state would come back changed.
fn write(writer: SnapshotWriter) -> StoreResult<SnapshotData> {
    let meter = Meters::default().start(SnapshotTask::Writing, None);
    let reason = match write_to_memory(writer, Encoder::Buffered, meter) {
        Ok((data, None)) => return Ok(data),
        Ok((_, Some(loss))) => loss.to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!("the state could not be stored in a snapshot: {reason}").into())
}

/// A long test may reach states that the audit does not, so we also write the last one of each
/// replica. Only a `State` can be checked that way.
pub(super) fn check_final_state(store: &dyn DynStore) -> StoreResult<()> {
    if store.is_value() {
        write(store.snapshot()?)?;
    }
    Ok(())
}

fn fingerprint(store: &dyn DynStore) -> StoreResult<Option<u64>> {
    if store.is_value() {
        return Ok(store.digest_or_scan().unwrap_or_default().map(|it| it.in_any_order));
    }
    Ok(Some(store.snapshot()?.fingerprint()?))
}
