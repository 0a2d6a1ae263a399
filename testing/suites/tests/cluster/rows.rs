//! A store for the tests, which they can watch, hold up and break.

use crate::support::*;
use little_raft_cluster::{Batch, Handle, Position, SnapshotWriter, Store, StoreResult};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};

type Table = BTreeMap<usize, String>;

/// Each command adds a row, so one that is applied twice shows. Only a comment, which begins
/// with `#`, leaves nothing behind.
pub(crate) struct Rows {
    pub(crate) table: Table,
    position: Option<Position>,
    machine: Arc<Machine>,
}

/// What outlives a [`Rows`].
#[derive(Default)]
pub(crate) struct Machine {
    /// As of the last `sync`.
    pub(crate) disk: Mutex<(Table, Option<Position>)>,
    /// Without this, the store acts as if it only had the required methods.
    pub(crate) keeps_position: bool,
    pub(crate) apply: Method,
    pub(crate) snapshot: Method,
    pub(crate) restore: Method,
    pub(crate) sync: Method,
    pub(crate) garbles_next_row: AtomicBool,
    pub(crate) open_stores: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct Method {
    calls: AtomicUsize,
    /// A call hangs while the test holds this.
    pub(crate) gate: Mutex<()>,
    /// The next call fails halfway.
    pub(crate) fails: AtomicBool,
    /// The next call panics halfway.
    pub(crate) panics: AtomicBool,
    /// The next call runs out of space halfway.
    pub(crate) fills_disk: AtomicBool,
}

impl Method {
    pub(crate) fn calls(&self) -> usize {
        self.calls.load(SeqCst)
    }

    pub(crate) fn pass(&self) -> StoreResult<()> {
        self.calls.fetch_add(1, SeqCst);
        drop(self.gate.lock());
        assert!(!self.panics.swap(false, SeqCst), "the store has a bug");
        if self.fills_disk.swap(false, SeqCst) {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }
        if self.fails.swap(false, SeqCst) { Err("the disk is on fire".into()) } else { Ok(()) }
    }
}

impl Machine {
    pub(crate) fn new(keeps_position: bool) -> Arc<Machine> {
        Arc::new(Machine { keeps_position, ..Machine::default() })
    }

    pub(crate) fn open(self: &Arc<Self>) -> Rows {
        self.open_stores.fetch_add(1, SeqCst);
        let (table, position) = self.disk.lock().clone();
        Rows { table, position, machine: self.clone() }
    }
}

impl Drop for Rows {
    fn drop(&mut self) {
        self.machine.open_stores.fetch_sub(1, SeqCst);
    }
}

impl Rows {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }
}

impl Store for Rows {
    type Command = String;
    type Outcome = usize;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|mut text, _| {
            if self.machine.garbles_next_row.swap(false, SeqCst) {
                text.push('?');
            }
            if !text.starts_with('#') {
                self.table.insert(self.len(), text);
            }
            self.machine.apply.pass()?;
            Ok(self.len())
        })?;
        self.position = self.machine.keeps_position.then_some(position);
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        if self.machine.keeps_position {
            self.machine.sync.pass()?;
            *self.machine.disk.lock() = (self.table.clone(), self.position);
        }
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let frozen = self.table.clone();
        let machine = self.machine.clone();
        Ok(SnapshotWriter::new(move |to| {
            to.write_all(&postcard::to_vec(&frozen)?)?;
            to.flush()?;
            machine.snapshot.pass()
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        // Restoring a snapshot may take several transactions, and this is the first.
        self.table.clear();
        *self.machine.disk.lock() = (Table::new(), self.position);
        self.machine.restore.pass()?;
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        self.table = postcard::from_bytes(&bytes)?;
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.position)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        let mut hasher = DefaultHasher::new();
        self.table.hash(&mut hasher);
        Ok(Some(hasher.finish()))
    }
}

/// Hosts with a [`Rows`] each. Their machines are numbered from 1.
pub(crate) struct Group {
    pub(crate) disks: Disks,
    machines: Vec<Arc<Machine>>,
}

impl Group {
    pub(crate) fn new(initial_members: usize, others: usize, keeps_position: bool) -> Group {
        let machines =
            (0..initial_members + others).map(|_| Machine::new(keeps_position)).collect();
        let mut disks = Disks::new(initial_members, others).calm();
        // Most tests want a follower that is behind to need a snapshot.
        disks.config.catch_up_bytes = 0;
        Group { disks, machines }
    }

    pub(crate) fn machine(&self, id: usize) -> &Arc<Machine> {
        &self.machines[id - 1]
    }

    pub(crate) fn start(&self, id: usize) -> Handle<Rows> {
        self.disks.try_start(id, self.machine(id).open()).unwrap()
    }

    /// Starts the machines 1 to `N`, and waits until each of them serves, and the first leads.
    pub(crate) fn bootstrap<const N: usize>(&self) -> [Handle<Rows>; N] {
        let replicas: [_; N] = std::array::from_fn(|index| self.start(index + 1));
        for replica in &replicas {
            insist(|| replica.read(|_| ()).wait());
        }
        make_leader(&replicas[0]);
        replicas
    }
}

/// Adds rows until the log of this replica no longer has the entries that it had before.
pub(crate) fn write_and_compact(replica: &Handle<Rows>) {
    for _ in 0..2 {
        replica.submit("row".into()).wait().unwrap();
        replica.snapshot().wait().unwrap();
    }
}

pub(crate) fn rows_at(replica: &Handle<Rows>) -> usize {
    insist(|| replica.read(Rows::len).wait())
}
