//! The audit finds the mistakes that embedded databases invite, and passes their harmless quirks.

use crate::audit::{EDITS, Edit, short_test};
use crate::consistency::{JobCommand, Jobs};
use little_raft_cluster::store::Scan;
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Batch, Config, Position, SnapshotWriter, Store, StoreResult};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
enum Quirk {
    // These are harmless.
    None,
    OnlyWritesAtSync,
    Compacts,
    LockFile,
    HugeSparseFile,
    // These are not.
    StaleRead,
    /// The data comes out right all the same, as if a voucher were paid twice and removed once.
    StaleOutcome,
    SkipsEmptyBatches,
    /// Like SQLite, it does not write a position that it has already.
    SyncSkipsSamePosition,
    /// As in Persy 1.8.1, dropping a view makes the newer views show the live data.
    ViewsThaw,
    /// As in surrealkv 1.2.0, open views show what a restore has loaded.
    RestoreChangesViews,
    EarlyWrite,
    /// It undoes that if the batch fails, so only a kill shows it.
    EarlyWriteWithUndo,
    NoWalWithoutSync,
    NoWalInRestore,
    IgnoresSync,
    SendersPosition,
    SendersPositionOnDisk,
    PositionInScan,
    LateScan,
    DigestMissesRemovals,
    UnreadableInBatch,
    SlowWithRandomRemove,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Data {
    counts: BTreeMap<u8, u64>,
    digest: u64,
    position: Option<Position>,
}

/// Counts how often each key was added. Like RocksDB, it flushes when it is closed.
struct Db {
    dir: PathBuf,
    data: Data,
    /// Whether some rows have bypassed the file.
    has_skipped_wal: bool,
    quirk: Quirk,
    /// Whether the latest batch has moved the position.
    has_moved: bool,
    views: Arc<Mutex<Views>>,
    opened_by: ThreadId,
    /// It runs for as long as we hold the `Arc`.
    compactor: Option<(Arc<()>, JoinHandle<()>)>,
}

#[derive(Default)]
struct Views {
    /// The data of each open view, by its age.
    open: BTreeMap<u64, Data>,
    taken: u64,
    /// The views up to this one follow the live data.
    thawed: u64,
}

/// An open view.
struct View {
    number: u64,
    views: Arc<Mutex<Views>>,
    thaws_others: bool,
}

impl Drop for View {
    fn drop(&mut self) {
        let mut views = self.views.lock();
        let own = views.open.remove(&self.number).unwrap();
        let mut newer = views.open.range(self.number..);
        if self.thaws_others && newer.any(|(_, data)| data.position != own.position) {
            views.thawed = views.taken;
        }
    }
}

fn load(dir: &Path) -> StoreResult<Data> {
    let Ok(bytes) = fs::read(dir.join("data")) else { return Ok(Data::default()) };
    Ok(serde_json::from_slice(&bytes)?)
}

fn save(dir: &Path, data: &Data) -> StoreResult<()> {
    fs::write(dir.join("new"), serde_json::to_vec(data)?)?;
    Ok(fs::rename(dir.join("new"), dir.join("data"))?)
}

/// Keeps moving a table between two levels, so that a careless copy has it twice or not at all.
fn start_compactor(dir: &Path) -> StoreResult<(Arc<()>, JoinHandle<()>)> {
    let mut places = ["0", "1"].map(|level| dir.join(level).join("table"));
    if !dir.join("0").exists() {
        for level in ["0", "1"] {
            fs::create_dir(dir.join(level))?;
            File::create(dir.join(level).join("sparse"))?.set_len(8 << 20)?;
        }
        File::create(&places[0])?;
    }
    assert_ne!(places[0].exists(), places[1].exists(), "no kill would have left these files");
    let is_open = Arc::new(());
    let watched = Arc::downgrade(&is_open);
    let thread = thread::spawn(move || {
        while watched.strong_count() > 0 {
            let _ = fs::rename(&places[0], &places[1]);
            places.reverse();
            let is_idle = rand::random_ratio(1, 300);
            thread::sleep(Duration::from_micros(if is_idle { 100_000 } else { 200 }));
        }
    });
    Ok((is_open, thread))
}

impl Db {
    fn open(dir: &Path, quirk: Quirk) -> StoreResult<Db> {
        let mut compactor = None;
        match quirk {
            Quirk::Compacts => compactor = Some(start_compactor(dir)?),
            Quirk::LockFile => drop(File::create_new(dir.join("lock"))?),
            Quirk::HugeSparseFile => File::create(dir.join("map"))?.set_len(257 << 20)?,
            _ => {}
        }
        let opened_by = thread::current().id();
        let data = load(dir)?;
        Ok(Db {
            dir: dir.into(),
            data,
            has_skipped_wal: false,
            quirk,
            has_moved: false,
            views: Arc::default(),
            opened_by,
            compactor,
        })
    }

    fn write(&self) -> StoreResult<()> {
        if self.has_skipped_wal {
            return save(&self.dir, &Data { counts: load(&self.dir)?.counts, ..self.data });
        }
        save(&self.dir, &self.data)
    }

    /// Returns whether the key was there.
    fn execute(&mut self, changed: &mut Data, edit: Edit) -> StoreResult<bool> {
        let (Edit::Add(key) | Edit::Remove(key)) = edit;
        let source = if self.quirk == Quirk::StaleOutcome { &self.data } else { &*changed };
        let was_there = source.counts.get(&key).is_some_and(|count| *count > 0);
        let source = if self.quirk == Quirk::StaleRead { &self.data } else { &*changed };
        let new = match edit {
            Edit::Add(_) => source.counts.get(&key).unwrap_or(&0) + 1,
            Edit::Remove(_) if self.quirk == Quirk::SlowWithRandomRemove => {
                rand::random::<u32>().into()
            }
            Edit::Remove(_) => 0,
        };
        let old = changed.counts.insert(key, new).unwrap_or(0);
        if new > 0 || self.quirk != Quirk::DigestMissesRemovals {
            changed.digest = changed.digest + new - old;
        }
        match self.quirk {
            Quirk::EarlyWrite => self.data = changed.clone(),
            Quirk::EarlyWriteWithUndo => save(&self.dir, changed)?,
            Quirk::UnreadableInBatch => fs::write(self.dir.join("data"), "")?,
            _ => {}
        }
        Ok(was_there)
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        if let Some((is_open, thread)) = self.compactor.take() {
            drop(is_open);
            thread.join().unwrap();
        }
        let _ = save(&self.dir, &self.data);
        let _ = fs::remove_file(self.dir.join("lock"));
    }
}

impl Store for Db {
    type Command = Edit;
    type Outcome = bool;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        assert_ne!(thread::current().id(), self.opened_by, "`block_on` might panic here");
        let mut changed = self.data.clone();
        let mut is_empty = true;
        let position = Some(batch.for_each(|edit, _| {
            is_empty = false;
            self.execute(&mut changed, edit)
        })?);
        if is_empty && self.quirk == Quirk::SkipsEmptyBatches {
            return Ok(());
        }
        self.has_moved = position != self.data.position;
        self.data = Data { position, ..changed };
        let views = &mut *self.views.lock();
        views.open.range_mut(..=views.thawed).for_each(|(_, data)| *data = self.data.clone());
        match self.quirk {
            Quirk::IgnoresSync | Quirk::OnlyWritesAtSync | Quirk::SyncSkipsSamePosition => {}
            Quirk::NoWalWithoutSync if !is_empty => self.has_skipped_wal = true,
            _ => self.write()?,
        }
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        match self.quirk {
            Quirk::IgnoresSync => Ok(()),
            Quirk::SyncSkipsSamePosition if !self.has_moved => Ok(()),
            _ => self.write(),
        }
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let mut views = self.views.lock();
        views.taken += 1;
        let number = views.taken;
        // The position is harmless in here, as long as `restore` ignores it.
        views.open.insert(number, self.data.clone());
        let thaws_others = self.quirk == Quirk::ViewsThaw;
        let view = View { number, views: self.views.clone(), thaws_others };
        Ok(SnapshotWriter::new(move |to| {
            let data = view.views.lock().open[&view.number].clone();
            Ok(serde_json::to_writer(to, &data)?)
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        assert_ne!(thread::current().id(), self.opened_by, "`block_on` might panic here");
        let sent: Data = serde_json::from_reader(from)?;
        self.data = Data { position: self.data.position, ..sent.clone() };
        match self.quirk {
            Quirk::SendersPosition => self.data = sent,
            Quirk::SendersPositionOnDisk => save(&self.dir, &sent)?,
            Quirk::NoWalInRestore => self.has_skipped_wal = true,
            Quirk::RestoreChangesViews => {
                self.views.lock().open.values_mut().for_each(|data| *data = sent.clone());
            }
            Quirk::SlowWithRandomRemove => thread::sleep(Duration::from_millis(200)),
            _ => {}
        }
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.data.position)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(Some(self.data.digest))
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        let dir = self.dir.clone();
        let data = self.data.clone();
        Ok(Some(match self.quirk {
            Quirk::PositionInScan => Scan::of_value(data),
            Quirk::LateScan => Scan::new(move |_| Ok(load(&dir)?.counts.values().sum())),
            _ => Scan::new(move |_| Ok(data.counts.values().sum())),
        }))
    }
}

/// With a single replica, only the audit can notice a difference.
fn test(quirk: Quirk) {
    short_test(TestCluster::on_disk(1, move |dir| Db::open(dir, quirk)), EDITS, |_| ());
}

fn test_without_kills(quirk: Quirk) {
    let root = tempfile::tempdir().unwrap();
    let cluster = TestCluster::with(1, move |id| {
        let dir = root.path().join(id.to_string());
        fs::create_dir_all(&dir)?;
        Db::open(&dir, quirk)
    });
    short_test(cluster, EDITS, |_| ());
}

#[test]
fn correct_stores_pass_and_are_never_changed_on_the_thread_of_the_test() {
    for quirk in [Quirk::None, Quirk::OnlyWritesAtSync, Quirk::Compacts] {
        test(quirk);
    }
}

macro_rules! finds {
    ($($name:ident: $quirk:ident => $cause:literal,)*) => {$(
        #[test]
        #[should_panic = $cause]
        fn $name() {
            test(Quirk::$quirk);
        }
    )*};
}

finds! {
    a_read_past_the_write_batch: StaleRead => "reads past its write batch",
    a_write_that_a_kill_leaves_behind: EarlyWriteWithUndo => "writes before the commit",
    a_sync_that_misses_earlier_batches: NoWalWithoutSync => "reach the disk separately",
    a_sync_that_misses_a_restore: NoWalInRestore => "reach the disk separately",
    a_sync_that_does_nothing: IgnoresSync => "does not write all earlier batches",
    a_sync_that_skips_an_unchanged_position: SyncSkipsSamePosition => "does not write all earlier",
    a_stale_read_that_only_changes_an_outcome: StaleOutcome => "returns false instead of true",
    an_empty_batch_that_is_skipped: SkipsEmptyBatches => "skips an empty batch",
    a_view_that_changes_when_an_older_one_ends: ViewsThaw => "views depend on each other",
    a_view_that_changes_in_a_restore: RestoreChangesViews => "under its readers",
    the_position_of_the_sender: SendersPosition => "travels in the snapshot",
    the_position_of_the_sender_after_a_kill: SendersPositionOnDisk => "travels in the snapshot",
    a_scan_of_the_position: PositionInScan => "includes the position",
    a_scan_that_is_taken_late: LateScan => "a scan that is taken late",
    a_digest_that_differs_from_the_scan: DigestMissesRemovals => "misses a change",
    a_file_that_a_kill_leaves_unreadable: UnreadableInBatch => "changed in place",
    a_late_command_of_a_slow_store: SlowWithRandomRemove => "not deterministic",
}

#[test]
#[should_panic = "writes before the commit"]
fn a_write_that_a_failed_batch_leaves_behind() {
    test_without_kills(Quirk::EarlyWrite);
}

#[test]
fn a_store_may_keep_its_position_outside_of_its_directory() {
    let elsewhere = tempfile::tempdir().unwrap();
    let open = move |dir: &Path| {
        let dir = elsewhere.path().join(dir.file_name().unwrap());
        fs::create_dir_all(&dir)?;
        Db::open(&dir, Quirk::None)
    };
    short_test(TestCluster::comparing_outcomes_by(drop, Config::for_tests(1), open), EDITS, |_| ());
}

#[test]
fn the_audit_says_what_it_has_left_out() {
    // It writes past the test harness, so only another process can read that.
    if std::env::var_os("IS_AUDIT_CHILD").is_some() {
        test(Quirk::LockFile);
        test(Quirk::HugeSparseFile);
        test_without_kills(Quirk::None);
        let takes = (0..1100).map(|_| JobCommand::Take);
        return short_test(TestCluster::of(Jobs::default(), 1), takes, |_| ());
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("the_audit_says_what_it_has_left_out").env("IS_AUDIT_CHILD", "1");
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    for gap in ["exists", "larger than", "`TestCluster::on_disk`", "only checked the first"] {
        assert!(said.contains(gap), "{said}");
    }
}
