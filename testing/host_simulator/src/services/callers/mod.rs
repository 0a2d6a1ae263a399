//! A service on the two traits, with `Callers` and an `Endpoint`, that takes calls at any replica.
//!
//! The replicas share one process and a `ChannelNetwork`, which unlike TCP also repeats packets.
//! Each run has three acts:
//!
//! 1. A healthy cluster loses its leader, and every call has to end within [`PROMPT`]. This comes
//!    first, because the endpoints stretch their election timeouts once they have seen a slow disk.
//! 2. Random faults strike, and calls only have to end within their own timeout.
//! 3. The faults are over, and every replica has to serve a write and a read.
//!
//! `replicas` is the program, and `clients` makes the calls and checks them against the history.

mod clients;
mod replicas;

use crate::checks::replica_loop::HELD_APPENDS;
use crate::os::dice::{self, chance, one_of};
use crate::os::scheduler::{self, Report, Time, check, count, now, trace};
use clients::{CALL_TIMEOUT, Clients};
use little_raft::ReplicaID;
use little_raft_cluster::transport::ChannelNetwork;
use little_raft_system::simulator::{Action, LoadedReplica, Observation};
use little_raft_testkit::engine::settings::{Observer, Settings, is_stormy};
use little_raft_testkit::engine::{self, faults::extend};
use replicas::Node;
use std::io;
use std::panic::resume_unwind;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const HEARTBEAT: Duration = Duration::from_millis(50);
/// The longest election timeout that `Endpoint::into_replica` derives from [`HEARTBEAT`].
const ELECTION: Duration = HEARTBEAT.saturating_mul(10);
/// A replica takes an election timeout to give up on its leader, and its calls wait for another.
/// The third is for a new leader that appears at the last moment.
const PROMPT: Duration = ELECTION.saturating_mul(3);
/// Long enough that a call which waits for the old leader to return is late.
const OUTAGE: Duration = ELECTION.saturating_mul(5);
/// Arbitrary. It leaves about ten seconds for the random faults.
const FAULTS_END: Time = Duration::from_secs(14);
/// Several elections with timeouts that are stretched to their limit, which is 16 times the usual.
const RECOVERY: Duration = ELECTION.saturating_mul(5 * 16);

pub(super) fn run(seed: u64, is_traced: bool) -> Report {
    let thread = std::thread::spawn(move || {
        dice::seed(seed);
        let settings = Settings {
            observer: &NoHandles,
            is_traced,
            last_machine: 0,
            election_timeout: ELECTION / 2,
            faults_end: FAULTS_END,
            locks_per_preemption: one_of([200, 10_000]),
            longest_preemption: HEARTBEAT / 10,
            small_limits: one_of([0.0, 0.5]),
        };
        engine::run(settings, direct)
    });
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

fn direct() {
    let network = ChannelNetwork::default();
    let nodes = replicas::start(&network, one_of([2, 3, 3, 3, 5]));
    let cluster = Cluster { network, nodes };
    cluster.check_service();
    let has_idle_followers = chance(0.3);
    let clients = Clients::start(&cluster.nodes, has_idle_followers);

    scheduler::sleep(dice::around(ELECTION));
    clients.expect_prompt_answers_until(now() + OUTAGE);
    cluster.lose_leader();

    let interval = one_of([ELECTION / 4, ELECTION]);
    while is_stormy() {
        cluster.strike();
        scheduler::sleep(dice::around(interval));
    }

    cluster.network.heal();
    cluster.network.set_unreliable(false);
    cluster.nodes.iter().for_each(|node| node.heal());
    let have_ended = clients.stop(now() + 2 * CALL_TIMEOUT);
    check!(have_ended, "calls end in time", "a client is still waiting");
    cluster.check_service();
    cluster.nodes.iter().for_each(|node| node.retire());
}

struct Cluster {
    network: ChannelNetwork,
    nodes: Vec<Rc<Node>>,
}

impl Cluster {
    fn any(&self) -> &Rc<Node> {
        &self.nodes[dice::within(0..self.nodes.len())]
    }

    /// Any replica that believes that it leads, or else a random one.
    fn leader(&self) -> &Rc<Node> {
        dice::any(self.nodes.iter().filter(|node| node.is_leader())).unwrap_or_else(|| self.any())
    }

    fn check_service(&self) {
        let deadline = now() + RECOVERY;
        for node in &self.nodes {
            while !clients::is_served(node) && now() < deadline {
                scheduler::sleep(HEARTBEAT);
            }
            check!(now() < deadline, "a healthy quorum serves", "replica {} does not", node.id);
        }
    }

    /// Sometimes a second replica goes with the leader, so that there may be no successor.
    fn lose_leader(&self) {
        let until = now() + OUTAGE;
        for node in [self.leader()].into_iter().chain(chance(0.3).then(|| self.any())) {
            trace!("replica {} is lost until {until:.3?}", node.id);
            match dice::within(0..4) {
                0 => node.harm(|faults| faults.frozen_until = until),
                1 => node.harm(|faults| faults.hung_until = until),
                2 => node.harm(|faults| faults.down_until = until),
                _ => self.cut(|from, to| from == node.id || to == node.id),
            }
        }
        scheduler::sleep_until(until);
        self.network.heal();
    }

    fn strike(&self) {
        if chance(0.4) {
            trace!("the links are restored");
            self.network.heal();
        }
        self.network.set_unreliable(chance(0.5));
        let node = if chance(0.4) { self.leader() } else { self.any() };
        let until = now() + dice::around(one_of([ELECTION / 5, ELECTION, 2 * ELECTION]));
        trace!("replica {} is the victim, until {until:.3?}", node.id);
        match dice::within(0..14) {
            0..2 => node.harm(|faults| extend(&mut faults.frozen_until, until)),
            2 => node.harm(|faults| extend(&mut faults.down_until, until)),
            3 => node.harm(|faults| faults.crashes_in_write = true),
            // This is rare, because it slows down all later elections.
            4 if chance(0.2) => node.harm(|faults| extend(&mut faults.hung_until, until)),
            4 => self.cut(|_, _| chance(0.3)),
            5 => self.cut(|from, to| from == node.id || to == node.id),
            6 => self.cut(|from, _| from == node.id),
            // The leader appends the victim's writes, and compacts them before the victim hears of it.
            7..9 => self.cut(|_, to| to == node.id),
            9 => self.transfer(node.id),
            10..12 => self.replace_leader_behind_snapshot(node),
            // This transfer fails, so the leader turns proposals down and then carries on in its term.
            _ => {
                node.harm(|faults| extend(&mut faults.frozen_until, until));
                self.transfer(node.id);
            }
        }
    }

    /// Makes the victim find a snapshot and the next leader's entries in the same iteration, so that
    /// its callers see those entries before any status tells them of the snapshot. Random faults
    /// hardly ever do that, because a leader sends no entries until its snapshot is acknowledged.
    fn replace_leader_behind_snapshot(&self, victim: &Node) {
        self.network.heal();
        self.cut(|_, to| to == victim.id);
        scheduler::sleep(dice::around(ELECTION / 3));
        self.network.heal();
        let leader = self.leader();
        let others = self.nodes.iter().filter(|it| it.id != victim.id && it.id != leader.id);
        if scheduler::watch(now() + 2 * HEARTBEAT, || leader.is_sending_snapshot(victim.id))
            && let Some(successor) = dice::any(others)
        {
            count("leaders replaced behind a snapshot");
            victim.harm(|faults| extend(&mut faults.frozen_until, now() + 3 * HEARTBEAT));
            self.transfer(successor.id);
            scheduler::sleep(3 * HEARTBEAT);
        }
    }

    fn cut(&self, is_hit: impl Fn(ReplicaID, ReplicaID) -> bool) {
        for from in 1..=self.nodes.len() {
            for to in (1..=self.nodes.len()).filter(|to| *to != from && is_hit(from, *to)) {
                trace!("the link from {from} to {to} is cut");
                self.network.cut(from, to);
            }
        }
    }

    fn transfer(&self, to: ReplicaID) {
        let leader = self.leader().clone();
        scheduler::spawn("transfer", move || {
            let result = leader.program().control.transfer_leadership(to, HEARTBEAT);
            trace!("the transfer from {} to {to} ends with {result:?}", leader.id);
            if result.is_ok() && leader.id != to {
                count("leadership transfers");
            }
        });
    }
}

/// The engine only reports on the replicas of a `Handle`, and these runs have none.
struct NoHandles;

impl Observer for NoHandles {
    fn iterate(&self, _: &mut dyn LoadedReplica, _: &AtomicBool) -> io::Result<Time> {
        unreachable!("`replicas` has its own loop")
    }

    fn observe(&self, observation: Observation<'_>) {
        if let Observation::Acting(Action::HoldsBack) = observation {
            count(HELD_APPENDS);
        }
    }
}
