//! The store as the node sees it: its replicated methods, its checkpoints and its exports.

use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{self, Command, Outcome};
use crate::store::disk::{Disk, corrupt};
use crate::store::history::History;
use crate::store::keys::Keys;
use crate::store::{DiskError, Error, Retention, Span, Store, export, refuse};
use bytes::Bytes;
use little_raft_node::{Durable, Export, OrStop, Records, StoreResult, now, replicated, term};
use prost::Message;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::Code;

/// History is compacted this many milliseconds late, so that an idle cluster rarely writes for it.
const COMPACTION_DELAY: u64 = 1000;

/// A [`Store`] with its file.
pub struct DurableStore {
    store: Store,
    disk: Disk,
}

/// The cluster time, in milliseconds since 1970.
fn cluster_time() -> u64 {
    now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[replicated(durable)]
impl DurableStore {
    /// Carries out commands in order. Each is a `Command`, and each result an `Outcome`.
    pub fn apply(&mut self, commands: Vec<Bytes>, retention: Retention) -> Vec<Bytes> {
        self.begin_call().or_stop();
        let store = &mut self.store;
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let result = match Command::decode(command) {
                Ok(command) => store.carry_out(command),
                Err(error) => refuse(Code::Internal, format!("the log has no command: {error}"))
                    .map_err(Error::from),
            };
            let result =
                Some(result.or_else(|it| it.into_refusal().map(CommandResult::Refusal)).or_stop());
            outcomes.push(Outcome { position: store.calls, result }.encode_to_vec().into());
        }
        store.retain(retention).or_stop();
        outcomes
    }

    /// See [`Store::position`].
    pub fn position(&self) -> u64 {
        self.store.position()
    }

    /// The cluster time, in milliseconds since 1970.
    pub fn time(&self) -> u64 {
        cluster_time()
    }

    fn next_compaction(&self) -> Option<SystemTime> {
        if self.store.is_restored {
            return Some(UNIX_EPOCH);
        }
        let retention = self.store.history_milliseconds.saturating_add(COMPACTION_DELAY);
        let next = self.store.history.superseded_at()?.saturating_add(retention);
        UNIX_EPOCH.checked_add(Duration::from_millis(next))
    }

    /// Ends the history whose time is over, and that of a backup.
    #[call_at(next_compaction)]
    fn compact_by_age(&mut self) {
        self.begin_call().or_stop();
        let Store { history, time, history_milliseconds, .. } = &mut self.store;
        history.compact_until(time.saturating_sub(*history_milliseconds)).or_stop();
    }
}

impl DurableStore {
    /// The present state. A clone of it can be read from any thread, until this is dropped.
    pub fn store(&self) -> &Store {
        &self.store
    }

    fn begin_call(&mut self) -> Result<(), DiskError> {
        self.disk.check()?;
        // Not at the end of a call: then watches find its changes in memory.
        self.store.history.flush_if_due(&self.disk, self.store.time)?;
        self.store.begin_call(cluster_time(), term() as u64)
    }
}

impl Durable for DurableStore {
    fn open(dir: &Path) -> StoreResult<DurableStore> {
        let disk = Disk::open(dir)?;
        let summary = match disk.summary()? {
            Some(row) => export::decode_summary(&row)?,
            None => export::first_summary(),
        };
        let reader = disk.roll_back(summary.history_end)?;
        let mut keys = Keys::new();
        disk.read_base(|key, entry| _ = keys.insert(key, entry))?;
        let known = summary.history_start..summary.history_end;
        let mut store = Store::new(History::open(reader, known, |change| change.redo(&mut keys))?);
        store.history.compact(summary.compacted)?;
        store.adopt_summary(summary);
        for row in disk.leases()? {
            store.leases.load(kv::Lease::decode(&row[..]).map_err(corrupt)?);
        }
        store.leases.take_changed();
        for (key, entry) in Span::ALL.of(&keys) {
            store.add_traces(key, entry);
        }
        store.keys = keys;
        Ok(DurableStore { store, disk })
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(self.disk.records()?)
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        let store = &mut self.store;
        let writer = self.disk.begin()?;
        writer.set_records(changed, removed)?;
        let leases = store.leases.take_changed().into_iter();
        writer.set_leases(
            leases.map(|id| (id, store.leases.record(id).map(|it| it.encode_to_vec()))),
        )?;
        let summary = store.summary().encode_to_vec();
        Ok(store.history.checkpoint(&self.disk, writer, summary, store.time)?)
    }

    fn export(&self) -> StoreResult<Export> {
        let store = self.store.clone();
        Ok(Box::new(move |to| export::write(&store, to)))
    }

    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        export::read(&mut self.store, &self.disk, from)
    }

    fn restored(&mut self) {
        self.store.is_restored = true;
    }
}
