//! Looks after the files that the next start needs.
//!
//! A running replica hardly reads its files, so it would not notice if somebody deleted them, or
//! if they went bad. But it still has all that was in them, and can write them again. So we often
//! check that they exist. Now and then, and for each probe, we also verify the snapshot.

use super::message_bus::MessageBus;
use super::shared::Shared;
use crate::consistency::REST_FACTOR;
use crate::storage::files::is_missing;
use crate::storage::log::WalHandle;
use crate::storage::paced::STEP;
use crate::storage::snapshot_files::SnapshotFiles;
use little_raft::{Index, LogId};
use little_raft_system as system;
use little_raft_system::sync::Latch;
use little_raft_system::thread;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often we look for the files, in the longest election timeouts.
const LOOK_IN_ELECTIONS: u32 = 2;
/// We verify a snapshot this often, unless that would take more than 2 % of the time.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);
/// If it takes longer than this, a probe makes do with the latest result, or it would time out.
const SLOW_VERIFICATION: Duration = Duration::from_secs(1);

pub(super) struct Scrubber {
    shared: Arc<Shared>,
    files: Option<SnapshotFiles>,
    wal: WalHandle,
    look_at: Instant,
    verify_at: Instant,
    is_slow: bool,
    is_probed: bool,
    verification: Option<Verification>,
    /// Whether our snapshot is missing or corrupt, and we have written no other yet.
    pub(super) needs_snapshot: bool,
    /// As in `PeerStats`.
    pub(super) files_checked: Index,
}

/// Another thread is reading the snapshot.
struct Verification {
    snapshot: LogId,
    began_at: Instant,
    began_after: Index,
    result: Arc<Latch<io::Result<()>>>,
}

impl Scrubber {
    pub(super) fn new(
        shared: Arc<Shared>, files: Option<SnapshotFiles>, wal: WalHandle,
    ) -> Scrubber {
        let now = system::now();
        Scrubber {
            shared,
            files,
            wal,
            look_at: now,
            verify_at: now + VERIFY_INTERVAL,
            is_slow: false,
            is_probed: false,
            verification: None,
            needs_snapshot: false,
            files_checked: 0,
        }
    }

    pub(super) fn on_probe(&mut self) {
        self.is_probed = true;
    }

    /// We have written or received a snapshot.
    pub(super) fn on_snapshot(&mut self) {
        if take(&mut self.needs_snapshot) {
            self.is_probed = true;
            self.shared.status.edit(|status| status.has_lost_snapshot = false);
        }
    }

    /// Does what is due. We have got as far as the entry `index`. A store that `is_durable` can do
    /// without a snapshot.
    pub(super) fn poll(
        &mut self, bus: &MessageBus, index: Index, is_durable: bool, now: Instant,
    ) -> io::Result<()> {
        let Some(files) = self.files.clone() else {
            self.files_checked = index;
            return Ok(());
        };
        self.end_verification(now);
        let is_probed = self.verification.is_none() && take(&mut self.is_probed);
        if now < self.look_at && !is_probed {
            return Ok(());
        }
        self.look_at = now + self.shared.config.longest_election_timeout() * LOOK_IN_ELECTIONS;
        let has_lost_a_segment =
            self.wal.with(|wal| wal.check_dir().and_then(|()| wal.has_lost_a_segment()));
        if has_lost_a_segment.transpose()? == Some(true) {
            rewrite_log(&self.shared, &self.wal)?;
        }
        bus.restore_missing_files()?;

        let snapshot = self.shared.log.lock().snapshot_file();
        match snapshot {
            None => self.files_checked = index,
            Some(last) if is_durable => {
                files.delete_if_malformed(last)?;
                self.on_snapshot();
                self.files_checked = index;
            }
            Some(_) if self.needs_snapshot || self.verification.is_some() => {}
            Some(last) if is_missing(&files.path(last)) => self.on_damage(),
            Some(last) if now >= self.verify_at || (is_probed && !self.is_slow) => {
                self.verify(files, last, index, now)
            }
            Some(_) if self.is_slow => self.files_checked = index,
            Some(_) => {}
        }
        Ok(())
    }

    fn verify(&mut self, files: SnapshotFiles, snapshot: LogId, began_after: Index, now: Instant) {
        let result = Arc::new(Latch::default());
        let verification =
            Verification { snapshot, began_at: now, began_after, result: result.clone() };
        // If we have no thread, we try again when we next look.
        self.verify_at = now;
        if thread::spawn("raft scrub", move || result.set(files.verify(snapshot))).is_ok() {
            self.verification = Some(verification);
        }
    }

    fn end_verification(&mut self, now: Instant) {
        let Some(ended) = self.verification.take_if(|it| it.result.get().is_some()) else { return };
        let is_replaced = self.shared.log.lock().snapshot_file() != Some(ended.snapshot);
        if ended.result.wait().is_err() && !is_replaced {
            return self.on_damage();
        }
        let cost = now - ended.began_at;
        self.is_slow =
            cost > SLOW_VERIFICATION && self.shared.status.read(|it| it.snapshot_bytes) > STEP;
        self.verify_at = now + VERIFY_INTERVAL.max(cost * REST_FACTOR);
        self.files_checked = ended.began_after;
    }

    fn on_damage(&mut self) {
        self.needs_snapshot = true;
        self.shared.mailbox.logger.warn(
            "has found its snapshot missing or corrupt, and writes another: check the disk, and what else uses its directory",
        );
        self.shared.status.edit(|status| status.has_lost_snapshot = true);
    }
}

/// Writes the whole log again, from the copy that we have in memory.
pub(super) fn rewrite_log(shared: &Shared, wal: &WalHandle) -> io::Result<()> {
    let Some(log) = shared.log.lock().to_update() else { return Ok(()) };
    wal.with(|wal| wal.rewrite(log)).transpose()?;
    shared.mailbox.logger.warn(
        "has found a file of its log missing, and has written it again: check what else uses its directory",
    );
    Ok(())
}
