//! Whole clusters in one process: calls, crashes, members, upgrades.

use crate::support::{Cluster, Tickets, TicketsClient, error_of, wait_for};
use little_raft_node::status::NodeStatus;
use little_raft_node::testing::NodeBuilderExt;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use little_raft_node::{CallError, Connect, Node, NodeID, replicated};
use little_raft_node_simulator::MemoryNetwork;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once, mpsc};
use std::thread;
use std::time::Duration;
use test_support::free_address;

#[test]
fn any_node_answers() {
    let cluster = Cluster::new(3, None);
    for (index, address) in cluster.addresses.values().enumerate() {
        let tickets = TicketsClient::connect([address.clone()]);
        let number = index as u64 + 1;
        assert_eq!(tickets.draw("a").wait(), Ok(number));
        assert_eq!(tickets.owner(number).wait(), Ok(Some("a".into())));
        assert_eq!(tickets.owner(99).wait(), Ok(None));
    }
    let node = &cluster.nodes[&2];
    assert_eq!(node.client().count().wait(), Ok(3));
    wait_for("node 2 has the last ticket", || {
        node.read_stale(|tickets| tickets.latest == 3).unwrap().then_some(())
    });
}

#[test]
fn reading_writes_nothing_to_the_log() {
    let cluster = Cluster::new(1, None);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
    let committed = || cluster.nodes[&1].status().committed;
    let before = committed();
    for _ in 0..200 {
        assert_eq!(cluster.client().count().wait(), Ok(1));
    }
    assert_eq!(cluster.client().draw("a").wait(), Ok(2));
    // The nodes also compare their results from time to time.
    let written = committed() - before;
    assert!(written < 100, "200 clients that only read have written {written} entries");
}

#[test]
fn each_call_is_done_once_while_nodes_crash() {
    let mut cluster = Cluster::new(3, None);
    let stop = Arc::new(AtomicBool::new(false));
    let drawn = Arc::new(Mutex::new(BTreeMap::new()));
    let mut clients = Vec::new();
    for client in 0..4 {
        let tickets = cluster.client();
        let stop = stop.clone();
        let drawn = drawn.clone();
        clients.push(thread::spawn(move || {
            for round in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                let owner = format!("{client}/{round}");
                let call = tickets.draw(&owner);
                // The call keeps running after `Unknown`.
                let number = loop {
                    match call.wait() {
                        Ok(number) => break number,
                        Err(CallError::Unknown) => {}
                        Err(error) => panic!("{error}"),
                    }
                };
                let before = drawn.lock().unwrap().insert(number, owner);
                assert_eq!(before, None, "ticket {number} was given out twice");
            }
        }));
    }
    for round in 0..6 {
        let goal = drawn.lock().unwrap().len() + 200;
        wait_for("progress", || (drawn.lock().unwrap().len() > goal).then_some(()));
        let id = if round % 2 == 0 { cluster.leader() } else { round % 3 + 1 };
        cluster.halt(id);
        let goal = drawn.lock().unwrap().len() + 50;
        wait_for("progress", || (drawn.lock().unwrap().len() > goal).then_some(()));
        cluster.start(id);
    }
    // All at once.
    for id in 1..=3 {
        cluster.halt(id);
    }
    for id in 1..=3 {
        cluster.start(id);
    }
    let goal = drawn.lock().unwrap().len() + 200;
    wait_for("progress", || (drawn.lock().unwrap().len() > goal).then_some(()));
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().unwrap();
    }
    let drawn = drawn.lock().unwrap();
    let tickets = cluster.client();
    assert_eq!(
        tickets.count().wait(),
        Ok(drawn.len() as u64),
        "a ticket was drawn that no client got"
    );
    for (number, owner) in drawn.iter().step_by(97) {
        assert_eq!(tickets.owner(*number).wait(), Ok(Some(owner.clone())));
    }
}

/// Tells the other threads to stop, even if an assertion fails.
struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Makes calls without waiting for the ones before. Each must get a later ticket than the previous
/// one.
fn draw_in_order(tickets: &TicketsClient, stop: &AtomicBool, drawn: &AtomicU64) {
    let tickets = TicketsClient::with(tickets.client().with_timeout(Duration::from_secs(60)));
    let (sender, calls) = mpsc::sync_channel(2_000);
    thread::scope(|scope| {
        scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) && sender.send(tickets.draw("a")).is_ok() {
                thread::sleep(Duration::from_micros(100));
            }
        });
        let _stop_at_end = StopAtEnd(stop);
        let mut latest = 0;
        for call in calls {
            let ticket = call.wait().unwrap();
            assert!(ticket > latest, "ticket {ticket} was drawn after ticket {latest}");
            latest = ticket;
            drawn.fetch_add(1, Ordering::Relaxed);
        }
    });
}

#[test]
fn small_calls_do_not_overtake_large_ones() {
    let cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    // The large ones do not fit into one entry of the log.
    let lengths = [3_000_000, 3_000_000, 3_000_000, 1, 1];
    let calls = lengths.map(|length| tickets.draw(&"a".repeat(length)));
    assert_eq!(calls.map(|call| call.wait().unwrap()), [1, 2, 3, 4, 5]);
}

/// The leader keeps changing. Only the last node ever stops.
fn keep_order(cluster: &mut Cluster, clients: [TicketsClient; 2]) {
    let stop = AtomicBool::new(false);
    let drawn = [AtomicU64::new(0), AtomicU64::new(0)];
    thread::scope(|scope| {
        for (client, drawn) in clients.iter().zip(&drawn) {
            scope.spawn(|| draw_in_order(client, &stop, drawn));
        }
        let wait_for_progress = || {
            let goals = drawn.each_ref().map(|drawn| drawn.load(Ordering::Relaxed) + 500);
            wait_for("progress", || {
                assert!(!stop.load(Ordering::Relaxed), "a client has stopped");
                let mut progress = drawn.iter().zip(goals);
                progress.all(|(drawn, goal)| drawn.load(Ordering::Relaxed) > goal).then_some(())
            });
        };
        let _stop_at_end = StopAtEnd(&stop);
        for _ in 0..8 {
            wait_for_progress();
            let leader = cluster.leader();
            if leader == 3 {
                cluster.halt(3);
                wait_for_progress();
                cluster.start(3);
            } else {
                clients[0].client().transfer_leadership(leader + 1).wait().unwrap();
            }
        }
    });
}

#[test]
fn calls_of_a_client_keep_their_order_while_leaders_change() {
    let mut cluster = Cluster::new(3, None);
    let clients = [cluster.client(), cluster.client()];
    keep_order(&mut cluster, clients);
}

#[test]
fn calls_that_a_node_forwards_keep_their_order_while_leaders_change() {
    let mut cluster = Cluster::new(3, Some(MemoryNetwork::default()));
    let clients = [1, 2].map(|id| cluster.nodes[&id].client());
    keep_order(&mut cluster, clients);
}

#[test]
fn a_call_whose_result_has_another_type_was_done() {
    let cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    let result = tickets.client().command::<String>("draw", &("a",)).wait();
    assert!(matches!(result, Err(CallError::Unreadable(_))), "{result:?}");
    assert_eq!(tickets.count().wait(), Ok(1));
}

#[test]
fn a_call_with_wrong_arguments_stops_no_node() {
    let mut cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    let result = tickets.client().command::<u64>("draw", &()).wait();
    assert!(matches!(&result, Err(CallError::NotDone(_))), "{result:?}");
    assert_eq!(tickets.draw("a").wait(), Ok(1));
    // The node replays its log.
    cluster.halt(1);
    cluster.start(1);
    assert_eq!(tickets.draw("b").wait(), Ok(2));
}

#[test]
fn a_leader_that_is_partitioned_answers_nothing_old() {
    let network = MemoryNetwork::default();
    let cluster = Cluster::new(3, Some(network.clone()));
    let old = cluster.leader();
    let at_old = TicketsClient::connect([cluster.addresses[&old].clone()]);
    assert_eq!(at_old.draw("before").wait(), Ok(1));
    network.isolate(old);
    let late = at_old.draw("late");
    let other = cluster.addresses.iter().find(|(id, _)| **id != old).unwrap().1.clone();
    let after = TicketsClient::connect([other]).draw("after").wait().unwrap();
    // The old leader still answers its clients, but it must not answer them from its old state.
    let count = at_old.count().wait().unwrap();
    assert!(count >= after, "a read gave {count}, after ticket {after} was drawn");
    network.heal();
    let late = late.wait().unwrap();
    assert_eq!((late.min(after), late.max(after)), (2, 3));
    assert_eq!(at_old.count().wait(), Ok(3));
}

#[test]
fn nodes_are_added_and_removed() {
    let mut cluster = Cluster::new(3, None);
    let tickets = cluster.client();
    for _ in 0..50 {
        tickets.draw("a").wait().unwrap();
    }
    let address = free_address();
    cluster.addresses.insert(4, address.clone());
    let node = cluster.waiting(4).start().unwrap();
    cluster.nodes.insert(4, node);
    tickets.client().add_node(4, address).wait().unwrap();
    wait_for("the new node votes", || {
        let status = cluster.nodes[&4].status();
        status.members.get(&NodeID(4)).is_some_and(|member| member.is_voter).then_some(())
    });
    let leader = cluster.leader();
    tickets.client().remove_node(leader).wait().unwrap();
    cluster.halt(leader);
    cluster.addresses.remove(&leader);
    assert_eq!(tickets.draw("b").wait(), Ok(51));
    let members = cluster.nodes[&4].status().members;
    assert!(!members.contains_key(&NodeID(leader)), "{members:?}");
}

mod upgraded {
    use super::*;

    /// The next version of [`super::Tickets`]: a new field, and a method that uses it.
    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Tickets {
        latest: u64,
        owners: BTreeMap<u64, String>,
        #[serde(default)]
        returned: Vec<u64>,
    }

    #[replicated]
    impl Tickets {
        pub fn draw(&mut self, owner: &str) -> u64 {
            self.latest += 1;
            self.owners.insert(self.latest, owner.to_string());
            self.latest
        }

        pub fn give_back(&mut self, ticket: u64) -> Option<String> {
            self.returned.push(ticket);
            self.owners.remove(&ticket)
        }
    }
}

#[test]
fn a_new_method_can_be_called_when_all_nodes_know_it() {
    let mut cluster = Cluster::new(3, None);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
    let client = upgraded::TicketsClient::connect(cluster.addresses.values().cloned());
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let refused = client.give_back(1).wait();
        assert!(matches!(refused, Err(CallError::NotDone(_))), "{refused:?} with {id} new nodes");
        cluster.halt(id);
        let node = Node::<upgraded::Tickets>::open(cluster.directory(id));
        nodes.push(node.member(id, cluster.addresses.clone()).bootstrap().start().unwrap());
        assert_eq!(client.draw("b").wait(), Ok(id + 1));
    }
    let owner = wait_for("all nodes know the method", || client.give_back(1).wait().ok());
    assert_eq!(owner, Some("a".into()));
}

mod changed {
    use super::*;

    /// [`super::Tickets`] with other arguments for a method.
    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Tickets {
        latest: u64,
        owners: BTreeMap<u64, String>,
    }

    #[replicated]
    impl Tickets {
        pub fn draw(&mut self, owner: &str, seat: u32) -> u64 {
            self.latest += 1;
            self.owners.insert(self.latest, format!("{owner} on {seat}"));
            self.latest
        }
    }
}

#[test]
fn a_node_stops_at_a_call_in_its_log_that_it_cannot_read() {
    let mut cluster = Cluster::new(1, None);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
    cluster.halt(1);
    let node = Node::<changed::Tickets>::open(cluster.directory(1));
    let error = error_of(node.member(1, cluster.addresses.clone()).bootstrap().start()).to_string();
    assert!(error.contains("a call to `draw` whose arguments this program cannot read"), "{error}");
    // The original program can still read all of its data.
    cluster.start(1);
    assert_eq!(cluster.client().owner(1).wait(), Ok(Some("a".into())));
}

#[test]
fn a_state_can_get_new_fields() {
    let mut old = Tickets::default();
    old.draw("a");
    let mut bytes = Vec::new();
    little_raft_node::service::InMemory::capture(&old)(&mut bytes).unwrap();
    let mut new: upgraded::Tickets =
        little_raft_node::service::InMemory::load(&mut bytes.as_slice()).unwrap();
    assert_eq!(new.give_back(1), Some("a".into()));
    assert_eq!(new.draw("b"), 2);
}

#[test]
fn a_node_with_an_older_program_gets_no_vote() {
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let node = Node::<upgraded::Tickets>::open(directory.path().join("1"));
    let node = node.member(1, [(1, address)]).bootstrap().start().unwrap();
    let client = node.client().client().with_timeout(Duration::from_secs(1));
    upgraded::TicketsClient::with(client.clone()).give_back(1).wait().unwrap();
    let address = free_address();
    let old = Node::<Tickets>::open(directory.path().join("2"));
    let _old = old.member(2, [(2, address.clone())]).start().unwrap();
    let refused = client.add_node(2, address).wait().unwrap_err().to_string();
    assert!(refused.contains("older version of the program, without `give_back`"), "{refused}");
}

static DISKS_HANG: AtomicBool = AtomicBool::new(false);

fn hang_if_told() {
    wait_for("the disks work again", || (!DISKS_HANG.load(Ordering::SeqCst)).then_some(()));
}

#[test]
fn a_removal_that_is_given_up_before_it_commits_is_unknown_and_then_happens() {
    let mut cluster = Cluster::prepare(4, None);
    // The disks have to work until the leader has checked the new voters, and appended the change.
    static CHANGE: Once = Once::new();
    let hang_at_change = |status: &NodeStatus| {
        if status.voters().len() == 3 {
            CHANGE.call_once(|| DISKS_HANG.store(true, Ordering::SeqCst));
        }
    };
    for id in 1..=4 {
        let node = cluster.builder(id).before_fsync(hang_if_told).on_status(hang_at_change);
        let node = node.start().unwrap();
        cluster.nodes.insert(id, node);
    }
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    let leader = cluster.leader();
    let removed = leader % 4 + 1;
    let voters = || cluster.nodes[&leader].status().voters();

    let removal = tickets.client().with_timeout(Duration::from_secs(1)).remove_node(removed);
    wait_for("the change is appended", || (!voters().contains(&NodeID(removed))).then_some(()));
    assert_eq!(removal.wait(), Err(CallError::Unknown));

    DISKS_HANG.store(false, Ordering::SeqCst);
    let has_left = || !cluster.nodes[&leader].status().members.contains_key(&NodeID(removed));
    wait_for("the removal completes", || has_left().then_some(()));
    wait_for("the call ends", || removal.wait().ok());
}

#[test]
fn clients_forget_the_addresses_of_nodes_that_were_removed() {
    let mut cluster = Cluster::new(3, None);
    // One client discovers node 3's address, and the other is given it.
    let clients = [TicketsClient::connect([cluster.addresses[&1].clone()]), cluster.client()];
    for tickets in &clients {
        tickets.draw("a").wait().unwrap();
        assert_eq!(tickets.client().status().wait().unwrap().nodes.len(), 3);
    }
    clients[0].client().remove_node(3).wait().unwrap();
    cluster.halt(3);
    for tickets in &clients {
        wait_for("node 3 is not asked any more", || {
            let status = tickets.client().status().wait().unwrap();
            (status.nodes.len() == 2 && status.failed.is_empty()).then_some(())
        });
    }
}

const LOST: &str = "this call gets lost";

/// Breaks the connection that first carries [`LOST`].
struct Lossy {
    tells_losses: bool,
    network: Box<dyn Transport>,
    arrivals: Option<Arrivals>,
    broken: Option<ConnectionID>,
    has_lost: Arc<AtomicBool>,
}

impl Transport for Lossy {
    fn start(&mut self, arrivals: Arrivals) {
        self.arrivals = Some(arrivals.clone());
        self.network.start(arrivals);
    }

    fn connect(&mut self, connection: ConnectionID, node: NodeID, address: &str) {
        self.network.connect(connection, node, address);
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let is_call = bytes.windows(LOST.len()).any(|window| window == LOST.as_bytes());
        if is_call && !self.has_lost.swap(true, Ordering::Relaxed) {
            self.broken = Some(connection);
            if self.tells_losses {
                self.network.close(connection);
                let reason = io::ErrorKind::ConnectionReset.into();
                self.arrivals.as_ref().unwrap().closed(connection, reason);
            }
        }
        if self.broken != Some(connection) {
            self.network.send(connection, bytes);
        }
    }

    fn close(&mut self, connection: ConnectionID) {
        self.network.close(connection);
    }
}

#[test]
fn a_call_that_a_transport_has_lost_is_made_again() {
    // This timeout expires before the node would notice the loss by itself.
    lose_a_call(true, Duration::from_secs(4));
}

#[test]
fn a_call_that_a_transport_has_lost_in_silence_does_not_stay_in_the_backlog() {
    lose_a_call(false, Duration::from_secs(60));
}

fn lose_a_call(tells_losses: bool, timeout: Duration) {
    let network = MemoryNetwork::default();
    let mut cluster = Cluster::new(3, Some(network.clone()));
    let first = cluster.client();
    first.client().transfer_leadership(1).wait().unwrap();
    cluster.halt(2);
    let has_lost = Arc::new(AtomicBool::new(false));
    let transport = Lossy {
        tells_losses,
        network: Box::new(network.transport(2)),
        arrivals: None,
        broken: None,
        has_lost: has_lost.clone(),
    };
    // Its clients stay connected to node 2, which passes their calls on to the leader.
    let node = cluster.builder(2).transport(transport);
    let node = node.memory_budget(1).start().unwrap();
    let tickets = node.client().with_timeout(timeout);
    assert_eq!(tickets.draw("a").wait(), Ok(1));
    assert_eq!(tickets.draw(LOST).wait(), Ok(2));
    assert!(has_lost.load(Ordering::Relaxed));
}

#[test]
fn a_follower_whose_state_is_slow_falls_behind_instead_of_filling_its_memory() {
    let mut cluster = Cluster::new(3, None);
    let tickets = cluster.client();
    assert_eq!(tickets.draw("first").wait(), Ok(1));
    cluster.halt(3);
    assert_eq!(tickets.draw("second").wait(), Ok(2));
    let slow = cluster.builder(3).memory_budget(80_000).stuck_after(Duration::from_secs(600));
    let slow = slow.start().unwrap();
    let has = |count| (slow.read_stale(|state| state.latest).unwrap() == count).then_some(());
    wait_for("the node has its state", || has(2));
    // Block the slow node's apply thread until `gate` is dropped.
    let (gate, closed) = mpsc::channel::<()>();
    slow.watch(move |_| {
        let _ = closed.recv();
        ControlFlow::Break(())
    });
    let tickets = cluster.nodes[&1].client();
    for _ in 0..300 {
        tickets.draw(&"x".repeat(1000)).wait().unwrap();
    }
    let status = tickets.client().status().wait().unwrap();
    assert!(status.nodes[&NodeID(3)].committed < 200, "{status}");
    assert!(status.nodes[&NodeID(3)].leader.is_some(), "{status}");
    drop(gate);
    wait_for("the node has all calls", || has(302));
}
