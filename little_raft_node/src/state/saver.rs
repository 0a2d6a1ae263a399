//! Writes snapshots and backups of the state, each in a thread of its own, and looks whether they can be loaded.

use crate::state::files::{Joined, spawn};
use crate::state::machine::Machine;
use crate::state::metrics::Metrics;
use crate::state::service::Service;
use crate::state::snapshots::Snapshots;
use crate::state::tasks::{BackupDone, Report, Reporter};
use crate::state::transition::SnapshotFile;
use crossbeam_channel::{Receiver, Sender, unbounded};
use little_raft::{LogId, Snapshot};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

/// The log may grow by this many bytes, or by the size of the latest snapshot if that is more, before
/// the next snapshot is written. So snapshots cost no more than the log does.
const LEAST_GROWTH: u64 = 16 << 20;

/// Calls wait while the state is captured. If that takes longer than this, a leader leaves it to its followers.
const SLOW_CAPTURE: Duration = Duration::from_millis(20);
/// After a start, a state counts as that slow if its snapshot has more bytes than this.
const LARGE_STATE: u64 = 8 << 20;

/// What a state is written for.
enum Purpose {
    /// A snapshot of everything up to this entry.
    Snapshot { last: LogId },
    /// A backup in a file with this name. The function gets the size of the file.
    Backup { name: String, done: BackupDone },
}

/// What a thread tells when it ends.
enum Ended {
    /// A snapshot was written.
    Snapshot(Snapshot<SnapshotFile>),
    /// None could be written, for this reason.
    NoSnapshot(io::Error),
    /// What was written cannot be loaded. It must be written again, as text.
    NeedsText(Purpose),
}

/// Decides when to write snapshots, and in which format.
pub(crate) struct Saver {
    snapshots: Snapshots,
    metrics: Metrics,
    report: Reporter,
    /// The threads that may still write. Dropping the saver waits for them.
    threads: Vec<Joined>,
    /// Each thread tells when it ends.
    ended: Receiver<Ended>,
    ended_sender: Sender<Ended>,
    /// The latest snapshot could only be written as text.
    needs_text: bool,
    /// This node leads, and can fetch snapshots from a follower.
    pub(crate) can_fetch: bool,
    capture_is_slow: bool,
    /// [`Report::WantsSnapshot`] was sent since the latest snapshot.
    has_asked: bool,
    /// The latest entry that was applied.
    last: LogId,
    /// The bytes that were applied since the latest snapshot began.
    growth: u64,
    /// The next snapshot begins when that much was applied.
    next_snapshot: u64,
    latest_size: u64,
    /// A snapshot is being written, or waits until a majority agrees on what it contains.
    is_writing: bool,
    /// A snapshot that was written, but a majority has not agreed yet on what it contains.
    written: Option<Snapshot<SnapshotFile>>,
}

impl Saver {
    pub(crate) fn new(snapshots: Snapshots, metrics: Metrics, report: Reporter) -> Saver {
        let (ended_sender, ended) = unbounded();
        let mut saver = Saver {
            snapshots,
            metrics,
            report,
            threads: Vec::new(),
            ended,
            ended_sender,
            needs_text: false,
            can_fetch: false,
            capture_is_slow: false,
            has_asked: false,
            last: LogId::default(),
            growth: 0,
            next_snapshot: 0,
            latest_size: 0,
            is_writing: false,
            written: None,
        };
        saver.start_counting();
        saver
    }

    /// The state is now that of this snapshot, which has this size.
    pub(crate) fn restored(&mut self, last: LogId, size: u64) {
        self.last = last;
        self.capture_is_slow = size > LARGE_STATE;
        self.count_from(size);
    }

    /// A snapshot of `size` bytes was loaded or fetched. The log that counts for the next one begins here.
    pub(crate) fn count_from(&mut self, size: u64) {
        self.metrics.snapshot_bytes.set(size as f64);
        self.latest_size = size;
        self.start_counting();
    }

    /// An entry of this size was applied. Writes a snapshot if the log has grown enough.
    pub(crate) fn applied<S: Service>(&mut self, last: LogId, size: usize, machine: &Machine<S>) {
        self.look_after_threads(machine);
        self.last = last;
        self.growth += size as u64;
        if self.can_fetch && self.capture_is_slow {
            self.wait_for_follower(machine);
        } else if self.growth >= self.next_snapshot {
            self.write_snapshot(machine);
        }
    }

    fn wait_for_follower<S: Service>(&mut self, machine: &Machine<S>) {
        // The followers write their snapshots at other times, so one that comes early is good as well.
        let is_due_soon = self.growth >= self.next_snapshot / 2;
        if is_due_soon && !self.has_asked && !self.is_writing {
            self.has_asked = true;
            (self.report)(Report::WantsSnapshot);
        }
        // If none arrives, the log must not grow for ever.
        let is_overdue = self.growth >= 3 * self.next_snapshot;
        if is_overdue {
            self.write_snapshot(machine);
        }
    }

    fn write_snapshot<S: Service>(&mut self, machine: &Machine<S>) {
        if !self.is_writing {
            self.is_writing = true;
            self.start_counting();
            self.write(Purpose::Snapshot { last: self.last }, self.needs_text, machine);
        }
    }

    /// Writes a backup into a file with this name.
    pub(crate) fn write_backup<S: Service>(
        &mut self, name: String, done: BackupDone, machine: &Machine<S>,
    ) {
        self.write(Purpose::Backup { name, done }, self.needs_text, machine);
    }

    /// The next snapshot is due at random, so that the nodes do not all write one at the same moment.
    fn start_counting(&mut self) {
        let growth = LEAST_GROWTH.max(self.latest_size);
        self.next_snapshot = growth + rand::random_range(0..=growth / 2);
        self.growth = 0;
        self.has_asked = false;
    }

    /// Is called often: takes in what the threads have told.
    pub(crate) fn look_after_threads<S: Service>(&mut self, machine: &Machine<S>) {
        while let Ok(ended) = self.ended.try_recv() {
            match ended {
                Ended::Snapshot(snapshot) => {
                    self.latest_size = snapshot.data.size;
                    self.written = Some(snapshot);
                }
                Ended::NoSnapshot(error) => {
                    self.is_writing = false;
                    // If text does not help either, perhaps the disk was full. But a state that is too deep must not be
                    // cloned any more, and only `capture_as_text` looks at that first.
                    self.needs_text = error.kind() == ErrorKind::InvalidInput;
                    (self.report)(Report::NoSnapshot(error.to_string()));
                }
                Ended::NeedsText(Purpose::Snapshot { .. }) => {
                    self.needs_text = true;
                    self.write(Purpose::Snapshot { last: self.last }, true, machine);
                }
                Ended::NeedsText(backup) => self.write(backup, true, machine),
            }
        }
        let is_agreed = |written: &mut Snapshot<_>| machine.is_agreed(written.last_included_index);
        if let Some(snapshot) = self.written.take_if(is_agreed) {
            self.is_writing = false;
            (self.report)(Report::Snapshot(snapshot));
        }
    }

    /// Captures the state, and has a thread write it.
    fn write<S: Service>(&mut self, purpose: Purpose, as_text: bool, machine: &Machine<S>) {
        let began = Instant::now();
        let capture = machine.capture(as_text);
        self.capture_is_slow = began.elapsed() > SLOW_CAPTURE;
        let snapshots = self.snapshots.clone();
        let snapshot_bytes = self.metrics.snapshot_bytes.clone();
        let ended = self.ended_sender.clone();
        let run = move |purpose| match purpose {
            Purpose::Snapshot { last } => {
                match snapshots.write(last, capture, Machine::<S>::try_load) {
                    Ok(snapshot) => {
                        snapshot_bytes.set(snapshot.data.size as f64);
                        let _ = ended.send(Ended::Snapshot(snapshot));
                    }
                    Err(_) if !as_text => {
                        let _ = ended.send(Ended::NeedsText(purpose));
                    }
                    Err(error) => {
                        let _ = ended.send(Ended::NoSnapshot(error));
                    }
                }
            }
            Purpose::Backup { name, done } => {
                match snapshots.write_backup(&name, capture, Machine::<S>::try_load) {
                    Err(_) if !as_text => {
                        let _ = ended.send(Ended::NeedsText(Purpose::Backup { name, done }));
                    }
                    result => done(result),
                }
            }
        };
        // The thread gets the purpose when it runs. If it cannot be started, whoever waits must learn that.
        let (sender, receiver) = unbounded();
        self.threads.retain(|thread| !thread.is_finished());
        match (spawn("saver", move || _ = receiver.recv().map(run)), purpose) {
            (Ok(thread), purpose) => {
                let _ = sender.send(purpose);
                self.threads.push(Joined::new(thread));
            }
            (Err(error), Purpose::Backup { done, .. }) => done(Err(error)),
            (Err(error), Purpose::Snapshot { .. }) => {
                let error = io::Error::other(format!("cannot start a thread: {error}"));
                let _ = self.ended_sender.send(Ended::NoSnapshot(error));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NoResult;
    use serde::{Deserialize, Serialize};
    use std::fs;
    use std::sync::Arc;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Empty;

    impl Service for Empty {
        const COMMANDS: &'static [&'static str] = &[];
        type Client = crate::Client;

        fn apply(&mut self, _: &str, _: &[u8], _: &mut Vec<u8>) -> Result<(), NoResult> {
            Err(NoResult::Method)
        }

        fn check(_: &str, _: &[u8]) -> Result<(), NoResult> {
            Err(NoResult::Method)
        }

        fn query(&self, _: &str, _: &[u8], _: &mut Vec<u8>) -> Result<(), NoResult> {
            Err(NoResult::Method)
        }
    }

    #[test]
    fn a_leader_writes_a_snapshot_itself_if_none_comes_from_a_follower() {
        let machine = Machine::<Empty>::new();
        let folder = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(folder.path().into()).unwrap();
        let mut saver = Saver::new(snapshots, Metrics::new(1), Arc::new(drop));
        saver.can_fetch = true;
        saver.restored(LogId::default(), LARGE_STATE + 1);
        let usual_growth = saver.next_snapshot as usize;
        for is_overdue in [false, false, true] {
            saver.applied(LogId::default(), usual_growth, &machine);
            assert_eq!(saver.is_writing, is_overdue);
        }
    }

    #[test]
    fn after_a_problem_with_the_disk_snapshots_have_the_usual_format_again() {
        let machine = Machine::<Empty>::new();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("snapshots");
        let (reports, reported) = unbounded();
        let report: Reporter = Arc::new(move |report| reports.send(report).unwrap());
        let mut saver = Saver::new(Snapshots::open(path.clone()).unwrap(), Metrics::new(1), report);
        let write = |saver: &mut Saver| {
            saver.write_snapshot(&machine);
            while saver.is_writing {
                std::thread::yield_now();
                saver.look_after_threads(&machine);
            }
            reported.recv().unwrap()
        };
        fs::remove_dir(&path).unwrap();
        assert!(matches!(write(&mut saver), Report::NoSnapshot(_)));
        fs::create_dir(&path).unwrap();
        assert!(matches!(write(&mut saver), Report::Snapshot(_)));
        assert!(!saver.needs_text);
    }
}
