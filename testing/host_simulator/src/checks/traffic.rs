//! Records what passes between the cores, the network and the disks, so that a test can check it
//! against the specification. Messages are recorded as they go to the network, so that includes the
//! old entries and the snapshots that the library sends by itself.

use crate::checks::logs::Raft;
use crate::os::scheduler::{self, ThreadID, is_alive};
use little_raft::{Index, LogId, LogUpdate, Message, ReplicaID, Role, Term};
use little_raft_cluster::{SnapshotData, Transition};
use little_raft_system::simulator::Observation;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Something that one replica has done.
#[derive(Clone, Debug)]
pub enum Event {
    /// It has started, and loaded its storage.
    Loaded,
    /// Its core has handled this message.
    Received(Message<Transition, SnapshotData>),
    /// This message has gone to the network.
    Sent(Message<Transition, SnapshotData>),
    /// Its core has handed this update to the library.
    Persisting(LogUpdate<Transition, SnapshotData>),
    /// It has begun to write this update.
    Writing(LogUpdate<Transition, SnapshotData>),
    /// That update is durable.
    Written,
    /// It has finished an iteration.
    Iterated,
}

/// An event, and the state of the core after it. For a message that is sent, and for the events of
/// an update, that state is from earlier in the iteration.
#[derive(Clone, Debug)]
#[allow(missing_docs)] // The fields are those of the core.
pub struct Record {
    pub event: Event,
    pub id: ReplicaID,
    pub term: Term,
    pub voted_for: Option<ReplicaID>,
    pub role: Role,
    pub commit: Index,
    pub base: LogId,
    pub last: LogId,
}

#[derive(Default)]
struct Recorder {
    records: Vec<Record>,
    is_stopped: bool,
    /// We cannot look into a core during its iteration, so we give its messages to a copy as well.
    copies: BTreeMap<ThreadID, Raft>,
}

thread_local! {
    static RECORDER: RefCell<Option<Recorder>> = const { RefCell::new(None) };
}

pub(crate) fn start() {
    RECORDER.set(Some(Recorder::default()));
}

/// Records nothing further.
pub(crate) fn stop() {
    RECORDER.with_borrow_mut(|recorder| recorder.iter_mut().for_each(|it| it.is_stopped = true));
}

pub(crate) fn finish() -> Vec<Record> {
    RECORDER.take().map(|recorder| recorder.records).unwrap_or_default()
}

/// Call this on a replica's thread, after it has loaded, and before and after each iteration.
pub(crate) fn on_core(raft: &Raft, event: Option<Event>) {
    RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder else { return };
        recorder.copies.insert(scheduler::thread(), raft.clone());
        event.into_iter().for_each(|event| recorder.add(event));
    });
}

pub(crate) fn on_traffic(traffic: Observation<'_>) {
    const TYPES: &str = "only a Handle starts replicas here";
    RECORDER.with_borrow_mut(|recorder| {
        let Some(recorder) = recorder else { return };
        recorder.add(match traffic {
            Observation::Delivering(it) => {
                Event::Received(it.downcast_ref().cloned().expect(TYPES))
            }
            Observation::Sending(it) => Event::Sent(it.downcast_ref().cloned().expect(TYPES)),
            Observation::Writing(it) => Event::Writing(it.downcast_ref().cloned().expect(TYPES)),
            Observation::Persisting(it) => {
                Event::Persisting(it.downcast_ref().cloned().expect(TYPES))
            }
            Observation::Written => Event::Written,
            _ => return,
        });
    });
}

impl Recorder {
    fn add(&mut self, event: Event) {
        // The threads of a dead process run on for a while, but reach neither disk nor network.
        if !is_alive() || self.is_stopped {
            return;
        }
        let Some(copy) = self.copies.get_mut(&scheduler::thread()) else { return };
        if let Event::Received(message) = &event {
            copy.step(message.clone());
        }
        let Raft { id, term, voted_for, commit, .. } = *copy;
        let role = copy.role.clone();
        let base = copy.log.base;
        let last = copy.log.last();
        self.records.push(Record { event, id, term, voted_for, role, commit, base, last });
    }
}
