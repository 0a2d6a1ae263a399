//! Starts a replica's thread.

use super::driver::Driver;
use super::shared::{Local, Shared};
use super::snapshots::{Snapshots, first_snapshot};
use crate::calls::Calls;
use crate::clock::{self, Timed};
use crate::config::Config;
use crate::disk::applied::AppliedNote;
use crate::disk::snapshots::SnapshotFiles;
use crate::entries::{Content, SnapshotData, Transition, contains, last_entry};
use crate::error::Error;
use crate::net::endpoint::Endpoint;
use crate::pending::Wakers;
use crate::state::{STACK_BYTES, State};
use crate::subscription::Publisher;
use crossbeam_channel::{Receiver, bounded};
use little_raft::{LogId, LogUpdate, Replica, Snapshot, StateMachine, Storage};
use parking_lot::{Mutex, RwLock};
use std::any::Any;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;

type Stored = LogUpdate<Transition, SnapshotData>;

/// The result of [`Replica::start`]. It is set once the replica has stopped, and has let go of its
/// endpoint and its storage.
pub(crate) type Ending = Arc<OnceLock<io::Result<()>>>;

/// Starts a replica. With `files`, it writes its snapshots there, and notes what it has applied.
pub(crate) fn start<S: State>(
    config: Config, endpoint: Endpoint, storage: impl Storage<Transition, SnapshotData> + 'static,
    files: Option<SnapshotFiles>, state: S,
) -> io::Result<(Arc<Shared<S>>, Ending)> {
    let endpoint = endpoint.with_election_timeout(config.shortest_election_timeout());
    let (notify, recv_transition) = bounded(1);
    let shared = Arc::new(Shared {
        remote: endpoint.remote(),
        local: RwLock::new(Local { state, hidden: Some(Error::NotCurrent) }),
        calls: Mutex::new(Calls::new(&config)),
        publisher: Publisher::default(),
        notify,
        config,
    });
    clock::register(Arc::downgrade(&shared) as Weak<dyn Timed>)?;
    let ending = Ending::default();
    let thread_ending = ending.clone();
    let thread_shared = shared.clone();
    let name = shared.remote.name().to_string();
    thread::Builder::new().name(name.clone()).stack_size(STACK_BYTES).spawn(move || {
        let run = || run(thread_shared, endpoint, storage, files, recv_transition);
        let result = catch_unwind(AssertUnwindSafe(run));
        let _ = thread_ending.set(result.unwrap_or_else(|panic| Err(report_panic(&name, &*panic))));
    })?;
    Ok((shared, ending))
}

fn run<S: State>(
    shared: Arc<Shared<S>>, endpoint: Endpoint,
    mut storage: impl Storage<Transition, SnapshotData> + 'static, files: Option<SnapshotFiles>,
    recv_transition: Receiver<()>,
) -> io::Result<()> {
    let config = &shared.config;
    let id = endpoint.id();
    let recv_msg = endpoint.notifications();
    let is_founder = config.founders.contains(&id);
    let stored = storage.load()?;
    let last = stored.as_ref().map_or(LogId::default(), last_entry);
    let first_snapshot = if is_founder && last.index == 0 {
        Some(first_snapshot(&shared.local.read().state)?)
    } else {
        None
    };
    let mut note = files.as_ref().map(|files| AppliedNote::open(&files.dir)).transpose()?;
    let applied = note.as_mut().and_then(AppliedNote::read).unwrap_or_default();
    // We only apply an entry once it is durable, and it is never removed from the end afterwards.
    if applied.index > last.index {
        let name = shared.remote.name();
        let text = format!("{name} has lost the end of its log: replace this replica");
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    let snapshots = Snapshots::new(files, shared.remote.clone(), config.snapshot_bytes);
    let mut driver = Driver::new(shared.clone(), endpoint, snapshots, last, first_snapshot, note);
    if let Some(stored) = stored.as_ref().filter(|stored| contains(stored, applied)) {
        replay(&mut driver, stored, applied);
    }

    // The core never locks both of its mutexes at once, so they can be the same.
    let driver = Arc::new(std::sync::Mutex::new(driver));
    let mut replica = Replica::new(
        id,
        config.founders.iter().copied().filter(|founder| *founder != id).collect(),
        driver.clone(),
        driver,
        Transition { content: Content::Noop },
        config.heartbeat_timeout,
        config.election_timeout_range,
    );
    replica.raft.name = shared.remote.name().to_string();
    let replica = replica.with_storage(Loaded { storage, stored, shared: shared.clone() });
    let mut replica = if is_founder { replica } else { replica.joining() };
    replica.start(recv_msg, recv_transition)
}

/// Loads the snapshot, and applies the log up to an entry that is known to be committed.
fn replay<S: State>(driver: &mut Driver<S>, stored: &Stored, committed: LogId) {
    let Some(snapshot) = &stored.snapshot else { return };
    driver.set_snapshot(snapshot.clone());
    for (index, entry) in (stored.first..=committed.index).zip(&stored.entries) {
        if index > snapshot.last_included_index {
            for transition in entry.transitions.iter() {
                driver.apply_borrowed(transition);
            }
            driver.register_applied_index(index, entry.term);
        }
    }
}

/// A storage that we have loaded before the core asks for that, and that tells callers of its
/// snapshots.
struct Loaded<S: State, Inner> {
    storage: Inner,
    stored: Option<Stored>,
    shared: Arc<Shared<S>>,
}

impl<S: State, Inner> Loaded<S, Inner> {
    fn report_snapshot(&self, last: Option<LogId>) {
        if let Some(last) = last {
            let mut wakers = Wakers::default();
            self.shared.calls.lock().snapshots.on_stored(last.index, &mut wakers);
        }
    }
}

impl<S: State, Inner> Storage<Transition, SnapshotData> for Loaded<S, Inner>
where
    Inner: Storage<Transition, SnapshotData>,
{
    fn load(&mut self) -> io::Result<Option<Stored>> {
        self.report_snapshot(self.stored.as_ref().and_then(snapshot_last));
        Ok(self.stored.take())
    }

    fn persist(&mut self, update: Stored) -> io::Result<()> {
        let last = snapshot_last(&update);
        self.storage.persist(update)?;
        self.report_snapshot(last);
        Ok(())
    }
}

fn snapshot_last(update: &Stored) -> Option<LogId> {
    update.snapshot.as_ref().map(Snapshot::last)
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
