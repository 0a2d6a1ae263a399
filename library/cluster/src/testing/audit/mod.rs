//! Looks for mistakes in a user's store that a short test would only hit by luck, because they need
//! a snapshot, a large batch or a crash at just the wrong moment.
//!
//! The commands are either those that a `TestCluster` has recorded, or those that the `check` of
//! `little_raft_methods` has generated. We apply them to three stores of our own, and compare the
//! outcomes and the data. Two of the stores only ever apply commands. The third is loaded from a
//! snapshot before each command. Then we vary the batches, `views` keeps several views open, and at
//! last `crashes` interrupts a store. Nothing here involves Raft, and each check relies on the
//! earlier ones, so a difference has few possible causes, and we can name them.
//!
//! How much we do depends on the number of commands and the size of the snapshots, and never on
//! the clock, so a test has the same result on every machine.

// This module is hidden, and the messages in `mistake` explain its variants.
#![allow(missing_docs)]

mod compare;
mod crashes;
mod mistake;
mod spare;
mod views;

pub(super) use compare::{Viewer, outline};
pub use mistake::{AuditFailure, Evidence, Mistake};
pub(super) use spare::{Recorded, Spares, View};

use crate::api::command::Encode;
use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::api::store::{AnyOutcome, Store};
use crate::protocol::snapshot::SnapshotData;
use compare::{Comparer, Expected, compare_outcomes};
use little_raft::ReplicaID;
use mistake::Checked;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use spare::{Spare, write};
use std::fmt::Debug;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::{slice, thread};
use views::Frozen;

/// We take this many of the test's commands, and try this many random histories. That is enough for
/// the types that `docs/testing.md` lists.
pub(super) const MAX_COMMANDS: usize = 1024;
const HISTORIES: usize = 8;
/// A `Store` gets fewer commands and histories, because each command may cost it a dozen fsyncs.
const MAX_COMMANDS_OF_STORE: usize = 128;
const HISTORIES_OF_STORE: usize = 2;
const HISTORY_LENGTH: usize = 32;
/// The audit's budget. Each step saves, loads and hashes the whole state several times, so a large
/// state gets fewer steps. The snapshots for the test's commands in their original order may add up
/// to this many bytes, and the random histories together get as much again. That gives a state of
/// 64 KiB three whole histories.
const MAX_BYTES: u64 = 6 << 20;
/// Applying a command is cheap, so when the budget is spent, one last step takes up to this many
/// commands at once. That is more than people write by hand.
const LAST_BATCH_LENGTH: usize = 64;
/// The size of a random batch. In a larger batch, later commands would often hide a wrong result.
const BATCH_LENGTH: usize = 8;

struct Audit<'a> {
    stores: &'a Spares<'a>,
    comparer: Comparer<'a>,
    initial: SnapshotData,
    live: Spare,
    twin: Spare,
    loaded: Spare,
    random: Xoshiro256PlusPlus,
    /// The total size of the snapshots that the steps so far have loaded.
    bytes: u64,
}

/// Audits a test's commands, of which there has to be at least one. The error names the mistake.
pub(super) fn audit_recorded(
    stores: &Spares<'_>, view: Viewer<'_>, commands: &[Recorded],
) -> Result<(), String> {
    let audit = Audit::new(stores, Comparer::new(stores, view));
    let mut audit = audit.map_err(|failure| failure.to_string())?;
    let is_value = audit.live.store.is_value();
    check_recorded(&mut audit, commands).map_err(|failure| failure.explain(is_value))
}

fn check_recorded(audit: &mut Audit<'_>, all: &[Recorded]) -> Checked {
    let is_value = audit.live.store.is_value();

    let (max_commands, histories) = match is_value {
        true => (MAX_COMMANDS, HISTORIES),
        false => (MAX_COMMANDS_OF_STORE, HISTORIES_OF_STORE),
    };
    audit.check_empty_batch(&all[0])?;

    let commands = &all[..all.len().min(max_commands)];
    let (count, expected) = audit.check_history(commands)?;
    if let Some(batch) = commands[count..].chunks(LAST_BATCH_LENGTH).next() {
        audit.check_step(&expected, batch, &[])?;
    }
    if count < all.len() {
        admit(&format!(
            "has only checked the first {count} commands one by one: add a test with fewer \
             commands or less data"
        ));
    }

    audit.bytes = 0;
    let mut steps = 0;
    for _ in 0..histories {
        if audit.can_afford(&audit.initial) {
            let history = audit.draw(all);
            steps += audit.check_history(&history)?.0;
        }
    }
    if steps < histories * HISTORY_LENGTH {
        admit(&format!(
            "has only tried {steps} commands in random orders: add a test with less data"
        ));
    }
    if is_value {
        return Ok(());
    }
    // These checks also walk the whole store for each command, so they only get as many commands as
    // fitted into the budget.
    let commands = &commands[..count.max(1)];
    audit.check_batches(commands)?;
    audit.check_views(commands)?;
    audit.check_crashes(commands)
}

/// What to do with generated commands.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    /// Compare the copies, and load one copy from a snapshot, after every `period` commands.
    Snapshots { period: usize },
    /// Overlap views, and kill the store. This is slow.
    Disk,
}

/// Audits the commands `0..count` of a store whose digest covers all its data. `open` gets a
/// directory, which may not exist yet. `known` has the outcomes that the commands had when they were
/// generated, or is empty.
///
/// # Errors
/// The first mistake.
pub fn audit_generated<S: Store<Command = usize, Outcome: PartialEq + Debug>>(
    open: &dyn Fn(&Path) -> StoreResult<S>, count: usize, known: Vec<S::Outcome>, scope: Scope,
) -> Result<(), AuditFailure> {
    let root = tempfile::tempdir()?;
    let open = |id: ReplicaID| Ok(Box::new(open(&root.path().join(id.to_string()))?) as _);
    let stores = Spares {
        open: &open,
        view_outcome: &|outcome| Box::new(downcast::<S>(outcome)),
        next_id: &AtomicUsize::new(1),
        root: Some(root.path()),
        may_block_on: false,
    };
    let encode = |number: usize| (number.encode().expect("a number can be encoded"), 1);
    let commands = Vec::from_iter((0..count).map(encode));
    let mut audit = Audit::new(&stores, Comparer::by_digest(&stores))?;
    let Scope::Snapshots { period } = scope else {
        audit.check_views(&commands)?;
        return audit.check_crashes(&commands);
    };
    let mut expected = audit.comparer.expected(&mut audit.live)?;
    audit.comparer.expect(&expected, &mut audit.twin, Mistake::NotDeterministic)?;
    audit.load(&expected, Mistake::Incomplete)?;
    let known = Vec::from_iter(known.into_iter().map(|outcome| Box::new(outcome) as Box<dyn View>));
    for (start, batch) in (0..).step_by(period).zip(commands.chunks(period)) {
        let known = known.get(start..).unwrap_or_default();
        expected = audit.check_step(&expected, batch, known).map_err(|mut failure| {
            failure.command = Some(start + failure.command.unwrap_or(batch.len() - 1));
            failure
        })?;
    }
    Ok(())
}

/// Gives an outcome its type back.
pub(super) fn downcast<S: Store>(outcome: AnyOutcome) -> S::Outcome {
    *outcome.downcast().expect("a store only returns its own outcomes")
}

impl<'a> Audit<'a> {
    fn new(stores: &'a Spares<'a>, comparer: Comparer<'a>) -> Checked<Audit<'a>> {
        let mut live = stores.new_store()?;
        Ok(Audit {
            stores,
            comparer,
            initial: live.save()?,
            live,
            twin: stores.new_store()?,
            loaded: stores.new_store()?,
            // The seed is fixed, so that a test does not fail only now and then.
            random: Xoshiro256PlusPlus::seed_from_u64(0),
            bytes: 0,
        })
    }

    fn draw(&mut self, commands: &[Recorded]) -> Vec<Recorded> {
        let draw = |_| commands[self.random.random_range(0..commands.len())].clone();
        (0..HISTORY_LENGTH).map(draw).collect()
    }

    /// Gives all three stores the initial data.
    fn start_over(&mut self) -> Checked<Expected> {
        for store in [&mut self.live, &mut self.twin, &mut self.loaded] {
            store.restore(&self.initial)?;
        }
        self.comparer.expected(&mut self.live)
    }

    /// Whether the budget has room for another step with a state like `saved`.
    fn can_afford(&self, saved: &SnapshotData) -> bool {
        self.bytes + saved.size <= MAX_BYTES
    }

    /// Starts over, and checks `commands` one by one for as long as the budget lasts. Returns how
    /// many it has checked, and what the stores have afterwards.
    fn check_history(&mut self, commands: &[Recorded]) -> Checked<(usize, Expected)> {
        let mut expected = self.start_over()?;
        let mut count = 0;
        while count < commands.len() && self.can_afford(&expected.saved) {
            expected = self.check_step(&expected, &commands[count..=count], &[])?;
            count += 1;
        }
        Ok((count, expected))
    }

    fn load(&mut self, expected: &Expected, mistake: Mistake) -> Checked {
        self.loaded.restore(&expected.saved)?;
        self.comparer.expect(expected, &mut self.loaded, mistake)
    }

    fn check_empty_batch(&mut self, command: &Recorded) -> Checked {
        self.live.restore(&self.initial)?;
        self.live.apply(slice::from_ref(command))?;
        let before = self.comparer.look(&mut self.live)?;
        self.live.apply(&[])?;
        if !self.comparer.look(&mut self.live)?.hashes.has_digests_of(&before.hashes) {
            return Err(Mistake::PositionInDigest.because("only its position has moved"));
        }
        Ok(())
    }

    /// Applies `batch` to all three stores, which have to match `before`. Afterwards, they match
    /// the returned `Expected`. `known` has the outcomes of an earlier run, if there was one.
    fn check_step(
        &mut self, before: &Expected, batch: &[Recorded], known: &[Box<dyn View>],
    ) -> Checked<Expected> {
        let Audit { comparer, live, twin, loaded, .. } = self;
        let frozen = Frozen::of(live)?;
        let outcomes = comparer.view_outcomes(live.apply(batch)?);
        let outcomes_of_twin = comparer.view_outcomes(twin.apply(batch)?);
        let outcomes_of_loaded = comparer.view_outcomes(loaded.apply(batch)?);
        let viewed = frozen.read(live)?;
        let after = comparer.expected(live)?;
        // A mistake in `restore` would make this comparison fail too, so we report its result last.
        let after_loading = compare_outcomes(&outcomes, &outcomes_of_loaded, Mistake::Incomplete)
            .and_then(|()| comparer.expect(&after, loaded, Mistake::Incomplete));

        // Going back shows whether a restore removes the data that the snapshot does not have.
        self.load(before, Mistake::OldData)?;
        self.check_viewed(&viewed, before, [Mistake::Late, Mistake::LateScan])?;
        compare_outcomes(&outcomes, &outcomes_of_twin, Mistake::NotDeterministic)?;
        self.comparer.expect(&after, &mut self.twin, Mistake::NotDeterministic)?;
        after_loading?;
        compare_outcomes(known, &outcomes, Mistake::NotDeterministic)?;
        self.load(&after, Mistake::Incomplete)?;
        self.bytes += after.saved.size;
        Ok(after)
    }

    /// The twin gets several commands at once, and the live store gets them one by one.
    fn check_batches(&mut self, commands: &[Recorded]) -> Checked {
        let mut batches = vec![commands.to_vec()];
        // Even if no two commands of the test touch the same row, a repeated command does.
        batches.extend(commands.iter().map(|command| vec![command.clone(); 2]));
        batches.extend(self.draw(commands).chunks(BATCH_LENGTH).map(Vec::from));

        self.start_over()?;
        let Audit { comparer, live, twin, .. } = self;
        for batch in batches {
            let mut outcomes = Vec::new();
            for command in batch.chunks(1) {
                outcomes.extend(comparer.view_outcomes(live.apply(command)?));
            }
            let together = comparer.view_outcomes(twin.apply(&batch)?);
            compare_outcomes(&outcomes, &together, Mistake::StaleRead)?;
            comparer.expect(&comparer.expected(live)?, twin, Mistake::StaleRead)?;
        }
        Ok(())
    }
}

/// Says what we have left out. `eprintln` would be hidden, because the test passes.
fn admit(gap: &str) {
    let test = thread::current();
    let _ = writeln!(io::stderr(), "the audit of {} {gap}", test.name().unwrap_or("a test"));
}

/// A long test may reach states that the audit does not, so we also write the final state of each
/// replica. Only a `State` can be checked that way.
pub(super) fn check_final_state(store: &dyn DynStore) -> StoreResult<()> {
    if store.is_value() {
        write(store.snapshot()?)?;
    }
    Ok(())
}
