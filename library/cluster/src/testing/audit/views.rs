//! Checks that a view stays frozen, whatever else happens to its store.
//!
//! A replica may have a backup, a scan and a follower's snapshot open at once. They have different
//! ages, end in any order, and may outlive a restore.

use super::compare::{Expected, run_scan};
use super::mistake::{Checked, Mistake};
use super::spare::{Recorded, Spare, write};
use super::{Audit, admit};
use crate::api::scan::Scan;
use crate::api::snapshot_writer::SnapshotWriter;
use crate::protocol::snapshot::SnapshotData;
use std::panic::resume_unwind;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;
use std::{slice, thread};

/// It takes this many commands for a view to outlive an older one.
const MIN_STEPS: usize = 4;
/// A restore may wait until all views have ended. We end our views after this long, and report that
/// we did.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A snapshot and a scan that have been taken, but not read yet.
pub(super) struct Frozen {
    snapshot: SnapshotWriter,
    scan: Option<Scan>,
}

/// What the snapshot and the scan of a `Frozen` have seen.
pub(super) struct Viewed {
    saved: SnapshotData,
    hash: Option<u64>,
}

impl Frozen {
    pub(super) fn of(spare: &mut Spare) -> Checked<Frozen> {
        spare.call(|store| {
            // We implement the scan of a `State` ourselves, and freeze it just like its snapshot,
            // so it needs no separate check.
            let scan = if store.is_value() { None } else { store.scan()? };
            Ok(Frozen { snapshot: store.snapshot()?, scan })
        })
    }

    /// Ends the views, on a thread that suits this store.
    pub(super) fn read(self, spare: &mut Spare) -> Checked<Viewed> {
        spare.call(|_| Ok(Viewed { saved: write(self.snapshot)?, hash: run_scan(self.scan)? }))
    }
}

impl Audit<'_> {
    /// Reports `of_snapshot` if the snapshot differs from `expected`, and `of_scan` if the scan
    /// does.
    pub(super) fn check_viewed(
        &mut self, viewed: &Viewed, expected: &Expected, [of_snapshot, of_scan]: [Mistake; 2],
    ) -> Checked {
        let Viewed { saved, hash } = viewed;
        // Equal data may be written in different ways, so only loading it can show a difference.
        if (saved.size, saved.checksum) != (expected.saved.size, expected.saved.checksum) {
            self.loaded.restore(saved)?;
            self.comparer.expect(expected, &mut self.loaded, of_snapshot)?;
        }
        if *hash != expected.look.hashes.scan {
            return Err(of_scan.because("the hash of a scan has changed"));
        }
        Ok(())
    }

    pub(super) fn check_views(&mut self, commands: &[Recorded]) -> Checked {
        let commands = commands.iter().cycle().take(commands.len().max(MIN_STEPS));

        // Each view ends after the next one has been taken. We look at the twin instead of the live
        // store, because looking at a store takes views too.
        let mut older = None;
        self.start_over()?;
        for command in commands.clone().map(slice::from_ref) {
            let newer = (Frozen::of(&mut self.live)?, self.comparer.expected(&mut self.twin)?);
            self.live.apply(command)?;
            self.twin.apply(command)?;
            if let Some((frozen, expected)) = older.replace(newer) {
                let viewed = frozen.read(&mut self.live)?;
                self.check_viewed(&viewed, &expected, [Mistake::Overlap; 2])?;
            }
        }
        drop(older);

        // Now one view outlives all newer ones.
        let initial = self.start_over()?;
        let oldest = Frozen::of(&mut self.live)?;
        let mut largest = self.initial.clone();
        for command in commands.map(slice::from_ref) {
            self.live.apply(command)?;
            let saved = self.live.save()?;
            if saved.size >= largest.size && saved.checksum != self.initial.checksum {
                largest = saved;
            }
        }
        let viewed = oldest.read(&mut self.live)?;
        self.check_viewed(&viewed, &initial, [Mistake::Overlap; 2])?;

        self.check_view_across_restore(&largest)
    }

    fn check_view_across_restore(&mut self, data: &SnapshotData) -> Checked {
        self.live.restore(data)?;
        let expected = self.comparer.expected(&mut self.live)?;
        let frozen = Frozen::of(&mut self.live)?;
        let Audit { live, twin, initial, .. } = self;
        let viewed = thread::scope(|scope| {
            let (is_restoring, restored) = channel::<()>();
            let restore = scope.spawn(move || {
                let _until_done = is_restoring;
                live.restore(initial)
            });
            if restored.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                admit(
                    "has not kept a view open through a restore, because `restore` seems to wait \
                     for the view to end",
                );
            }
            let viewed = frozen.read(twin);
            restore.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            viewed.map_err(|failure| Mistake::ViewInRestore.because(failure.to_string()))
        })?;
        self.check_viewed(&viewed, &expected, [Mistake::ViewInRestore; 2])
    }
}
