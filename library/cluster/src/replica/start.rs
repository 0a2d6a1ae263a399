//! Starts a replica's thread.

use super::driver::Driver;
use super::shared::Shared;
use super::simulated::Simulated;
use crate::clock::{self, Timed};
use crate::config::Config;
use crate::disk::applied::AppliedNote;
use crate::disk::snapshots::SnapshotFiles;
use crate::entries::{Transition, last_entry};
use crate::net::messenger::Messenger;
use crate::snapshot_data::SnapshotData;
use crate::stack::STACK_BYTES;
use crate::state::State;
use little_raft::{LogId, LogUpdate, Replica, Storage};
use little_raft_system::simulator::simulator;
use little_raft_system::thread;
use std::any::Any;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, Weak};

type Stored = LogUpdate<Transition, SnapshotData>;

/// The network and the storage that a replica runs on.
pub(crate) struct Resources {
    pub(crate) messenger: Messenger,
    pub(crate) storage: Box<dyn Storage<Transition, SnapshotData>>,
    /// The storage's snapshot files, if it is on disk.
    pub(crate) files: Option<SnapshotFiles>,
}

pub(crate) fn start<S: State>(
    config: Config, resources: Resources, initial_state: S,
) -> io::Result<Arc<Shared<S>>> {
    let replica = resources.messenger.replica.clone();
    replica.status.set_election_timeout(config.shortest_election_timeout());
    let name = replica.logger.name().to_string();
    let shared = Arc::new(Shared::new(config, replica, initial_state));
    clock::register(Arc::downgrade(&shared) as Weak<dyn Timed>)?;
    thread::spawn_with_stack(&name, STACK_BYTES, {
        let name = name.clone();
        let shared = shared.clone();
        let ending = shared.ending.clone();
        move || {
            let result = catch_unwind(AssertUnwindSafe(|| run(shared, resources)));
            ending.set(result.unwrap_or_else(|panic| Err(report_panic(&name, &*panic))));
        }
    })?;
    Ok(shared)
}

fn run<S: State>(shared: Arc<Shared<S>>, resources: Resources) -> io::Result<()> {
    let Resources { messenger, mut storage, files } = resources;
    let stored = storage.load()?;
    let driver = resume(&shared, messenger, files, stored.as_ref())?;
    let storage = Preloaded { storage, stored, shared: shared.clone() };

    let config = &shared.config;
    let id = shared.replica.id;
    // The core never locks both of its mutexes at once, so they can be the same.
    let driver = Arc::new(Mutex::new(driver));
    let mut core = Replica::new(
        id,
        config.founders.iter().copied().filter(|founder| *founder != id).collect(),
        driver.clone(),
        driver,
        Transition::Noop,
        config.heartbeat_timeout,
        config.election_timeout_range,
    );
    core.raft.name = shared.replica.logger.name().to_string();
    let core = core.with_storage(storage);
    let mut core = if config.founders.contains(&id) { core } else { core.joining() };
    core.start(shared.replica.recv_msg.clone(), shared.recv_transition.clone())?;
    match simulator() {
        Some(simulator) => simulator.run_replica(&mut Simulated::new(core, &shared)),
        None => Ok(()),
    }
}

/// Returns a driver that has loaded the stored snapshot, and applied the log as far as the
/// [`AppliedNote`] allows.
fn resume<S: State>(
    shared: &Arc<Shared<S>>, messenger: Messenger, files: Option<SnapshotFiles>,
    stored: Option<&Stored>,
) -> io::Result<Driver<S>> {
    let last = stored.map(last_entry).unwrap_or_default();
    let mut note = files.as_ref().map(|files| AppliedNote::open(&files.dir.path)).transpose()?;
    let applied = note.as_mut().and_then(AppliedNote::read).unwrap_or_default();
    // We only apply an entry once it is durable, and it is never removed from the end afterwards.
    if applied.index > last.index {
        let name = shared.replica.logger.name();
        let text = format!("{name} has lost the end of its log: replace this replica");
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    let mut driver = Driver::new(shared.clone(), messenger, last, files, note)?;
    if let Some(stored) = stored {
        driver.replay(stored, applied);
    }
    Ok(driver)
}

/// The storage as the core gets it: we have loaded it already, and watch it for new snapshots.
struct Preloaded<S: State> {
    storage: Box<dyn Storage<Transition, SnapshotData>>,
    stored: Option<Stored>,
    shared: Arc<Shared<S>>,
}

impl<S: State> Preloaded<S> {
    /// Tells the callers who are waiting for a snapshot that the storage has one up to `end`.
    fn report_snapshot(&self, end: Option<LogId>) {
        let Some(end) = end else { return };
        self.shared.update_calls(|calls, wakers| calls.snapshots.on_stored(end.index, wakers));
    }
}

fn snapshot_end(update: &Stored) -> Option<LogId> {
    Some(update.snapshot.as_ref()?.last())
}

impl<S: State> Storage<Transition, SnapshotData> for Preloaded<S> {
    fn load(&mut self) -> io::Result<Option<Stored>> {
        self.report_snapshot(self.stored.as_ref().and_then(snapshot_end));
        Ok(self.stored.take())
    }

    fn persist(&mut self, update: Stored) -> io::Result<()> {
        let new_snapshot = snapshot_end(&update);
        self.storage.persist(update)?;
        self.report_snapshot(new_snapshot);
        Ok(())
    }
}

/// Logs the panic that stopped a replica, and turns it into an error.
fn report_panic(name: &str, panic: &(dyn Any + Send)) -> io::Error {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = literal.or(formatted).unwrap_or("see stderr");
    let error = io::Error::other(format!("its state machine or storage panicked: {message}"));
    log::error!("{name} stopped: {error}");
    error
}
