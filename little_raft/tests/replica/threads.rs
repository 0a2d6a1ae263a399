//! A whole cluster of replicas on threads, which talk over channels.

use crate::support::{ELECTION, HEARTBEAT, Memory, NOOP, User, Write, lock, wait_until};
use crossbeam_channel::{Sender, bounded};
use little_raft::{Replica, Status, TransitionState};
use little_raft_cluster::endpoint::Control;
use little_raft_cluster::transport::ChannelNetwork;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

/// A cluster whose replicas are numbered from 0.
pub(crate) struct Threads {
    pub(crate) network: ChannelNetwork,
    pub(crate) replicas: Vec<Member>,
    storages: Vec<Memory>,
    snapshot_delta: usize,
}

pub(crate) struct Member {
    user: Arc<Mutex<User>>,
    control: Control,
    notify: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Threads {
    pub(crate) fn start(count: usize, snapshot_delta: usize) -> Threads {
        let storages = Vec::from_iter((0..count).map(|_| Memory::default()));
        let network = ChannelNetwork::default();
        let mut cluster = Threads { network, replicas: Vec::new(), storages, snapshot_delta };
        cluster.replicas = Vec::from_iter((0..count).map(|id| cluster.spawn(id)));
        cluster
    }

    fn spawn(&self, id: usize) -> Member {
        // On a busy machine, each step of an election has to wait for the CPU.
        let election = (ELECTION.0 * 3, ELECTION.1 * 3);
        let endpoint = self.network.endpoint(id);
        let control = endpoint.control();
        let recv_msg = endpoint.notifications();
        let (notify, recv_transition) = bounded(1);
        let user = Arc::new(Mutex::new(User::default()));
        let peers = (0..self.storages.len()).filter(|peer| *peer != id).collect();
        let cluster = Arc::new(Mutex::new(endpoint));
        let mut replica =
            Replica::new(id, peers, cluster, user.clone(), Write(NOOP), HEARTBEAT * 2, election)
                .with_storage(self.storages[id].clone())
                .with_snapshots(self.snapshot_delta);
        let thread = thread::spawn(move || replica.start(recv_msg, recv_transition).unwrap());
        Member { user, control, notify, thread: Some(thread) }
    }

    /// Returns the replica that was running before.
    pub(crate) fn restart(&mut self, id: usize) -> Member {
        self.replicas[id].stop();
        let new = self.spawn(id);
        std::mem::replace(&mut self.replicas[id], new)
    }

    pub(crate) fn partition(&self, id: usize) {
        for other in (0..self.replicas.len()).filter(|other| *other != id) {
            self.network.cut(id, other);
            self.network.cut(other, id);
        }
    }

    /// The replica that a connected majority follows.
    pub(crate) fn leader(&self) -> Option<usize> {
        let count = self.replicas.len();
        let follows = |id: usize, leader: usize| {
            let believed =
                self.replicas[id].control.status().and_then(|status: Status| status.leader);
            believed == Some(leader) && self.network.is_connected(id, leader)
        };
        let followers = |leader| (0..count).filter(|id| follows(*id, leader)).count();
        (0..count).find(|id| follows(*id, *id) && followers(*id) > count / 2)
    }

    pub(crate) fn wait_for_leader(&self) -> usize {
        let mut leader = None;
        wait_until("a leader", || {
            leader = self.leader();
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Proposes a number at the leader, and returns whether the leader applied it.
    pub(crate) fn write(&self, number: usize) -> bool {
        self.replicas[self.wait_for_leader()].write(number)
    }

    /// Waits until all replicas have the same state and it contains `number`, and returns that state.
    pub(crate) fn wait_until_converged(&self, number: usize) -> Vec<usize> {
        let mut written = Vec::new();
        wait_until("equal states", || {
            written = self.replicas[0].user().written.clone();
            written.contains(&number)
                && self.replicas.iter().all(|one| one.user().written == written)
        });
        written
    }
}

impl Member {
    pub(crate) fn user(&self) -> MutexGuard<'_, User> {
        lock(&self.user)
    }

    /// Lets `queue` add transitions or reads, and wakes the replica.
    pub(crate) fn enqueue(&self, queue: impl FnOnce(&mut User)) {
        queue(&mut self.user());
        let _ = self.notify.try_send(());
    }

    /// Proposes a number, and returns whether it was applied rather than abandoned.
    pub(crate) fn write(&self, number: usize) -> bool {
        self.enqueue(|user| user.pending.push(Write(number)));
        let is_final =
            |state: &_| matches!(state, TransitionState::Applied | TransitionState::Abandoned(_));
        wait_until("an outcome", || self.user().states_of(number).iter().any(is_final));
        self.user().states_of(number).contains(&TransitionState::Applied)
    }

    fn stop(&mut self) {
        self.control.halt();
        if let Some(thread) = self.thread.take() {
            assert!(thread.join().is_ok() || thread::panicking(), "a replica has failed");
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.stop();
    }
}
