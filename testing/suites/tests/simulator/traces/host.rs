//! The network, disk and state machine of one replica. They record everything that it does to them.

use little_raft::TransitionAbandonedReason::{ConflictWithLeader, NotLeader};
use little_raft::{Cluster, Hint, Index, LogUpdate, ReadState, ReplicaID, Request, Snapshot};
use little_raft::{StateMachine, StateMachineTransition, Storage, TransitionState};
use spec::raft::NOOP;
use std::io;
use std::mem::take;
use std::sync::{Arc, Mutex};

#[derive(Clone, Debug)]
pub(crate) struct Push {
    pub(crate) value: usize,
}

impl StateMachineTransition for Push {
    type TransitionID = usize;

    fn get_id(&self) -> usize {
        self.value
    }
}

/// The replicated state: all values that were pushed.
pub(crate) type Values = Vec<usize>;
pub(crate) type Message = little_raft::Message<Push, Values>;
pub(crate) type Update = LogUpdate<Push, Values>;
pub(crate) type Core = little_raft::raft::Raft<Push, Values>;

/// Something that a replica does to the world.
#[derive(Debug)]
pub(crate) enum Output {
    Send(Message),
    BeginWrite,
    EndWrite { stored: Update },
    Applied { index: Index, values: Values },
    ReadReady { read: usize, applied: Index },
    ReportedCommitted { value: usize },
    Refused { value: usize },
    Lost { value: usize },
}

#[derive(Default)]
pub(crate) struct Host {
    pub(crate) messages: Vec<Message>,
    pub(crate) hints: Vec<Hint>,
    pub(crate) requests: Vec<Request>,
    pub(crate) transitions: Vec<Push>,
    pub(crate) reads: Vec<usize>,
    pub(crate) outputs: Vec<Output>,
    pub(crate) stored: Option<Update>,
    pub(crate) values: Values,
    pub(crate) applied: Index,
}

impl Host {
    pub(crate) fn end_write(&mut self, update: Update) {
        little_raft_simulator::append(&mut self.stored, update);
        self.outputs.extend(self.stored.clone().map(|stored| Output::EndWrite { stored }));
    }
}

impl Cluster<Push, Values> for Host {
    fn send_message(&mut self, _to_id: ReplicaID, message: Message) {
        self.outputs.push(Output::Send(message));
    }

    fn receive_messages(&mut self) -> Vec<Message> {
        take(&mut self.messages)
    }

    fn get_pending_hints(&mut self) -> Vec<Hint> {
        take(&mut self.hints)
    }

    fn get_pending_requests(&mut self) -> Vec<Request> {
        take(&mut self.requests)
    }

    /// This makes `Replica::start` return once it has loaded. We run the iterations ourselves.
    fn halt(&self) -> bool {
        true
    }

    fn register_leader(&mut self, _leader_id: Option<ReplicaID>) {}
}

impl StateMachine<Push, Values> for Host {
    fn register_transition_state(&mut self, value: usize, state: TransitionState) {
        self.outputs.push(match state {
            TransitionState::Committed | TransitionState::Applied => {
                Output::ReportedCommitted { value }
            }
            TransitionState::Abandoned(NotLeader) => Output::Refused { value },
            TransitionState::Abandoned(ConflictWithLeader) => Output::Lost { value },
            _ => return,
        });
    }

    fn apply_transition(&mut self, push: Push) {
        if push.value != NOOP {
            self.values.push(push.value);
        }
    }

    fn get_pending_transitions(&mut self) -> Vec<Push> {
        take(&mut self.transitions)
    }

    fn get_applied_index(&mut self) -> Index {
        self.applied
    }

    fn register_applied_index(&mut self, index: Index, _term: usize) {
        self.applied = index;
        self.outputs.push(Output::Applied { index, values: self.values.clone() });
    }

    fn create_snapshot(&mut self, index: Index, term: usize) -> Snapshot<Values> {
        Snapshot { last_included_index: index, last_included_term: term, data: self.values.clone() }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Values>) {
        self.values = snapshot.data;
        self.register_applied_index(snapshot.last_included_index, snapshot.last_included_term);
    }

    fn get_pending_reads(&mut self) -> Vec<usize> {
        take(&mut self.reads)
    }

    fn register_read_state(&mut self, read: usize, state: ReadState) {
        if state == ReadState::Ready {
            self.outputs.push(Output::ReadReady { read, applied: self.applied });
        }
    }
}

pub(crate) struct Disk {
    pub(crate) host: Arc<Mutex<Host>>,
}

impl Storage<Push, Values> for Disk {
    fn load(&mut self) -> io::Result<Option<Update>> {
        Ok(self.host.lock().unwrap().stored.clone())
    }

    fn persist(&mut self, update: Update) -> io::Result<()> {
        let mut host = self.host.lock().unwrap();
        host.outputs.push(Output::BeginWrite);
        host.end_write(update);
        Ok(())
    }
}
