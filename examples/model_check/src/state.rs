//! A state of the search.

use crate::bounds::Budget;
use crate::input::{Input, Packet};
use crate::replica::{CrashPoint, Replica};
use little_raft::ReplicaID;
use little_raft_simulator::invariants::Monitor;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The cluster at one moment. Successive states share the parts that have not changed.
#[derive(Clone)]
pub struct State {
    /// The replicas, by id.
    pub replicas: Vec<Arc<Replica>>,
    /// The messages in flight, in the order in which they were sent.
    pub network: Vec<Arc<Packet>>,
    /// What happened on the path to this state, and the first violation of an invariant.
    pub history: Arc<Monitor>,
    /// How often each kind of event may still happen.
    pub left: Budget,
    /// The same for all equivalent states.
    pub fingerprint: u64,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.fingerprint);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl State {
    /// Charges an iteration to the budget, and removes the message that it consumes.
    pub(crate) fn pay(&mut self, id: ReplicaID, input: &Input, crash: Option<CrashPoint>) {
        if crash.is_some() {
            self.left.crashes -= 1;
        }
        match input {
            Input::Message(packet) => {
                self.left.misdeliveries -= u8::from(id != packet.message.to_id);
                self.remove(packet);
            }
            Input::Timeout if self.left.heartbeats > 0 && self.replicas[id].has_heartbeats() => {
                self.left.heartbeats -= 1;
            }
            Input::Timeout => self.left.timeouts -= 1,
            Input::Propose(_) => self.left.proposals -= 1,
            Input::Read(_) => self.left.reads -= 1,
            Input::ChangeMembers => self.left.changes -= 1,
            Input::TransferLeadership(_) => self.left.transfers -= 1,
            Input::Start | Input::Tick => {}
        }
    }

    pub(crate) fn remove(&mut self, packet: &Arc<Packet>) {
        let index = self.network.iter().position(|other| Arc::ptr_eq(other, packet));
        self.network.remove(index.expect("only a message in flight arrives or is lost"));
    }
}
