//! Checks that a store which keeps its position comes back with exactly the data of that position.
//!
//! Any store can be closed and opened again, but closing lets it tidy up. So if we know its
//! directory, we also "kill" it: we copy its files while it is open, and open the copy. The copy
//! has everything that the store has handed to the operating system, so we cannot notice a missing
//! fsync. Nor can we get between two writes that both come after `Batch::for_each`.
//!
//! The live store gets the same batches, and tells us what to expect. We never look at the victim
//! itself, because a snapshot might make it flush.

use super::compare::Expected;
use super::mistake::{Checked, Mistake};
use super::spare::{Recorded, Spare};
use super::{Audit, admit};
use crate::api::error::StoreResult;
use crate::api::store::{AnyOutcome, CommandSource, Position};
use crate::testing::files::Image;
use std::path::{Path, PathBuf};
use std::{io, slice};

/// The lengths of the victim's batches, and whether a `sync` follows.
const BATCHES: [(usize, bool); 6] =
    [(1, false), (0, true), (2, false), (1, false), (2, true), (0, false)];

/// What a store may come back with: its last batch before a `sync`, or any later one.
type Allowed = [(Position, Expected)];

impl Audit<'_> {
    pub(super) fn check_crashes(&mut self, commands: &[Recorded]) -> Checked {
        if self.live.committed()?.is_none() {
            return Ok(());
        }
        let full = self.comparer.expected(&mut self.live)?;
        let mut victim = self.stores.new_store()?;
        victim.restore(&full.saved)?;
        victim = self.stores.reopen(victim)?;
        if victim.dir.is_none() && victim.committed()?.is_none() {
            return Ok(());
        }
        self.expect_one_of(&[(victim.position, full)], &mut victim, Mistake::NotDurable)?;
        victim = self.fail_batches(victim, commands)?;

        // A store may ignore the directory that it is given.
        let has_files = |dir: &PathBuf| dir.read_dir().is_ok_and(|mut it| it.next().is_some());
        let Some(dir) = victim.dir.as_ref().map(|dir| dir.path().to_owned()).filter(has_files)
        else {
            admit("has not tried any kills: use `TestCluster::on_disk`");
            return Ok(());
        };
        // A correct store may refuse any copy, for example if its lock file names our process.
        let image = Image::of(&dir).map_err(Into::into);
        if let Err(error) = image.and_then(|image| self.stores.open_copy(&image)) {
            admit(&format!(
                "has not tried any kills, as it cannot open a copy of a store: {error}"
            ));
            return Ok(());
        }
        // The first restore has to add rows for good, and the second has to remove them.
        victim.restore(&self.initial)?;
        self.kill_in_restore(&mut victim, &dir)?;
        self.live.restore(&self.initial)?;
        let restored = self.kill_in_restore(&mut victim, &dir)?;
        self.kill_in_batches(&mut victim, &dir, restored, commands)
    }

    /// Lets a batch fail after each command, which must leave no trace.
    fn fail_batches(&mut self, mut victim: Spare, commands: &[Recorded]) -> Checked<Spare> {
        self.live.restore(&self.initial)?;
        victim.restore(&self.initial)?;
        for command in commands.chunks(1) {
            let allowed = [(victim.position, self.comparer.expected(&mut self.live)?)];
            let mut batch =
                ObservedBatch { commands: command.iter(), after_each: &mut || (), position: None };
            victim.call(|store| Ok(store.apply(&mut batch).is_err()))?;
            victim = self.stores.reopen(victim)?;
            self.expect_one_of(&allowed, &mut victim, Mistake::EarlyWrite)?;
            victim.apply(command)?;
            victim.sync()?;
            self.live.apply(command)?;

            // Otherwise, the next pass would blame its failed batch for what this pass has lost.
            let allowed = [(victim.position, self.comparer.expected(&mut self.live)?)];
            victim = self.stores.reopen(victim)?;
            self.expect_one_of(&allowed, &mut victim, Mistake::NotDurable)?;
        }
        Ok(victim)
    }

    /// Gives the victim the data of the live store.
    fn kill_in_restore(&mut self, victim: &mut Spare, dir: &Path) -> Checked<(Position, Expected)> {
        let expected = self.comparer.expected(&mut self.live)?;
        victim.begin_restore(&expected.saved)?;
        let unfinished = Image::of(dir);
        victim.finish_restore()?;
        let restored = (victim.position, expected);
        self.check_kill(Image::of(dir), slice::from_ref(&restored), Mistake::Parted)?;
        if let Some(mut copy) = self.open_killed(unfinished)? {
            copy.expect_no_entry()?;
        }
        Ok(restored)
    }

    /// Kills the victim after each command, and after each batch.
    fn kill_in_batches(
        &mut self, victim: &mut Spare, dir: &Path, start: (Position, Expected),
        commands: &[Recorded],
    ) -> Checked {
        let mut allowed = vec![start];
        let repeats = commands.len().div_ceil(BATCHES.iter().map(|(length, _)| length).sum());
        let mut commands = commands.iter().cycle();
        for (length, sync) in BATCHES.repeat(repeats) {
            let commands = Vec::from_iter(commands.by_ref().take(length).cloned());
            let mut images = Vec::new();
            let mut batch = ObservedBatch {
                commands: commands.iter(),
                after_each: &mut || images.push(Image::of(dir)),
                position: Some(victim.next_position()),
            };
            victim.call(|store| Ok(store.apply(&mut batch)?))?;
            if sync {
                victim.sync()?;
            }
            let after_batch = Image::of(dir);
            for image in images {
                self.check_kill(image, &allowed, Mistake::EarlyWrite)?;
            }
            if sync {
                allowed.clear();
            }
            self.live.apply(&commands)?;
            allowed.push((victim.position, self.comparer.expected(&mut self.live)?));
            self.check_kill(after_batch, &allowed, Mistake::Parted)?;
        }
        Ok(())
    }

    fn check_kill(&self, image: io::Result<Image>, allowed: &Allowed, mistake: Mistake) -> Checked {
        let Some(mut copy) = self.open_killed(image)? else { return Ok(()) };
        self.expect_one_of(allowed, &mut copy, mistake)
    }

    /// `None` if we could not read the files, which is no mistake of the store.
    fn open_killed(&self, image: io::Result<Image>) -> Checked<Option<Spare>> {
        match image.map(|image| self.stores.open_copy(&image)) {
            Ok(Ok(copy)) => Ok(Some(copy)),
            Ok(Err(error)) => Err(Mistake::Unreadable.because(error.to_string())),
            Err(error) => {
                admit(&format!("has left out a kill, as it cannot copy the store: {error}"));
                Ok(None)
            }
        }
    }

    fn expect_one_of(&self, allowed: &Allowed, store: &mut Spare, mistake: Mistake) -> Checked {
        let found = store.committed()?;
        match allowed.iter().find(|(position, _)| Some(*position) == found) {
            Some((_, expected)) => self.comparer.expect(expected, store, mistake),
            None if found.is_none() => Err(Mistake::NotSynced.because("the store has no position")),
            None => Err(Mistake::NotSynced.because("the store has an older position")),
        }
    }
}

/// A batch that lets us act in the middle of a store's transaction.
struct ObservedBatch<'a> {
    commands: slice::Iter<'a, Recorded>,
    after_each: &'a mut (dyn FnMut() + Send),
    /// `None` makes the batch fail after its last command.
    position: Option<Position>,
}

impl CommandSource for ObservedBatch<'_> {
    fn next(&mut self) -> Option<Recorded> {
        self.commands.next().cloned()
    }

    fn on_name(&mut self, _: &'static str) {}

    fn on_outcome(&mut self, _: AnyOutcome) {
        (self.after_each)();
    }

    fn finish(&mut self) -> StoreResult<Position> {
        self.position.ok_or_else(|| "the audit lets this batch fail: return this error".into())
    }
}
