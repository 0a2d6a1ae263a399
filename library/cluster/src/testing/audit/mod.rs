//! Looks for mistakes in a user's store that a short test would only hit by luck, because they need
//! a snapshot, a large batch or a crash at just the wrong moment.
//!
//! We apply the test's commands again, first in their order and then at random, to three stores of
//! our own. Two only ever apply commands. The third is loaded from a snapshot before each one. Then
//! we vary the batches, and at last `crashes` interrupts a store. Nothing here involves Raft, and
//! each check relies on the earlier ones, so a difference has few possible causes, and we can name
//! them.

mod compare;
mod crashes;
mod mistake;
mod spare;

pub(super) use compare::Viewer;
pub(super) use spare::{Recorded, Spares};

use crate::api::dyn_store::DynStore;
use crate::api::error::StoreResult;
use crate::protocol::snapshot::SnapshotData;
use compare::{Comparer, run_scan};
use mistake::Mistake;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use spare::{Spare, write};
use std::io::{self, Write};
use std::time::{Duration, Instant};
use std::{slice, thread};

/// We try this many random histories of this many commands. That is enough for the types that
/// `docs/guide.md` lists.
const HISTORIES: usize = 8;
const HISTORY_LENGTH: usize = 32;
/// A large or slow store gets fewer commands, so that its tests stay quick.
const BUDGET: Duration = Duration::from_secs(2);
/// But it gets this many of the test's own, which is more than people write by hand.
const MIN_COMMANDS: usize = 64;
/// A long test should not fill its memory with commands for us. The value is arbitrary.
pub(super) const MAX_COMMANDS: usize = 1024;
/// The size of a random batch. In a larger one, later commands would often hide a wrong result.
const BATCH_LENGTH: usize = 8;

pub(super) struct Audit<'a> {
    stores: &'a Spares<'a>,
    comparer: Comparer<'a>,
    initial: SnapshotData,
    live: Spare,
    twin: Spare,
    loaded: Spare,
    random: Xoshiro256PlusPlus,
}

impl<'a> Audit<'a> {
    /// There has to be a command. The error names the mistake.
    pub(super) fn run(
        stores: &'a Spares<'a>, view: Viewer<'a>, commands: &[Recorded],
    ) -> StoreResult<()> {
        let deadline = Instant::now() + BUDGET;
        let mut live = stores.new_store()?;
        let mut audit = Audit {
            stores,
            comparer: Comparer::new(stores, view),
            initial: live.call(|store| write(store.snapshot()?))?,
            live,
            twin: stores.new_store()?,
            loaded: stores.new_store()?,
            // The seed is fixed, so that a test does not fail only now and then.
            random: Xoshiro256PlusPlus::seed_from_u64(0),
        };
        audit.check_empty_batch()?;
        let count = audit.check_history(commands, MIN_COMMANDS, deadline)?;
        if count < commands.len() {
            admit(&format!("has only checked the first {count} commands: add a shorter test"));
        }
        for _ in (0..HISTORIES).take_while(|_| Instant::now() < deadline) {
            let history = audit.draw(commands);
            audit.check_history(&history, 0, deadline)?;
        }
        if audit.live.store.is_value() {
            return Ok(());
        }
        audit.check_batches(&commands[..count])?;
        audit.check_crashes(&commands[..count])
    }

    fn draw(&mut self, commands: &[Recorded]) -> Vec<Recorded> {
        let draw = |_| commands[self.random.random_range(0..commands.len())].clone();
        (0..HISTORY_LENGTH).map(draw).collect()
    }

    fn check_empty_batch(&mut self) -> StoreResult<()> {
        self.live.restore(&self.initial)?;
        let before = self.comparer.look(&mut self.live)?;
        self.live.apply(&[], false)?;
        if !self.comparer.look(&mut self.live)?.hashes.has_digests_of(&before.hashes) {
            return Err(Mistake::PositionInDigest.error("only its position has moved", false));
        }
        Ok(())
    }

    /// Returns how many of the commands it has checked.
    fn check_history(
        &mut self, history: &[Recorded], at_least: usize, deadline: Instant,
    ) -> StoreResult<usize> {
        for store in [&mut self.live, &mut self.twin, &mut self.loaded] {
            store.restore(&self.initial)?;
        }
        for (count, command) in history.iter().enumerate() {
            if count == MAX_COMMANDS || (count >= at_least && Instant::now() >= deadline) {
                return Ok(count);
            }
            self.check_command(command)?;
        }
        Ok(history.len())
    }

    fn check_command(&mut self, command: &Recorded) -> StoreResult<()> {
        let Audit { comparer, live, twin, loaded, .. } = self;
        let before = comparer.expected(live)?;
        let (frozen, scan) = live.call(|store| Ok((store.snapshot()?, store.scan()?)))?;
        loaded.restore(&before.saved)?;
        comparer.expect(&before, loaded, Mistake::Incomplete)?;

        for store in [&mut *live, twin, loaded] {
            store.apply(slice::from_ref(command), false)?;
        }
        let frozen = live.call(|_| write(frozen))?;
        let scanned = if live.store.is_value() { None } else { live.call(|_| run_scan(scan))? };
        let after = comparer.expected(live)?;
        let after_loading = comparer.look(loaded)?;

        // Going back shows whether a restore removes the data that the snapshot does not have.
        loaded.restore(&before.saved)?;
        comparer.expect(&before, loaded, Mistake::OldData)?;
        loaded.restore(&frozen)?;
        comparer.expect(&before, loaded, Mistake::Late)?;
        if scanned != before.look.hashes.scan {
            return Err(Mistake::LateScan.error("its hash has changed", false));
        }
        comparer.expect(&after, twin, Mistake::NotDeterministic)?;
        comparer.compare(&after, &after_loading, Mistake::Incomplete)
    }

    /// The twin gets several commands at once, and the live store gets them one by one.
    fn check_batches(&mut self, commands: &[Recorded]) -> StoreResult<()> {
        let mut batches = vec![commands.to_vec()];
        // Even if no two commands of the test touch the same row, a repeated one does.
        batches.extend(commands.iter().map(|command| vec![command.clone(); 2]));
        batches.extend(self.draw(commands).chunks(BATCH_LENGTH).map(Vec::from));

        let Audit { comparer, initial, live, twin, .. } = self;
        live.restore(initial)?;
        twin.restore(initial)?;
        for batch in batches {
            for command in batch.chunks(1) {
                live.apply(command, false)?;
            }
            twin.apply(&batch, false)?;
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

/// A long test may reach states that the audit does not, so we also write the last one of each
/// replica. Only a `State` can be checked that way.
pub(super) fn check_final_state(store: &dyn DynStore) -> StoreResult<()> {
    if store.is_value() {
        write(store.snapshot()?)?;
    }
    Ok(())
}
