//! Founding a cluster, and data directories that are wiped, rolled back, cloned or moved.

use crate::support::{
    Cluster, Tickets, TicketsClient, error_of, keep_warnings, restore, wait_for, warning_with,
};
use little_raft_node::status::MemberState;
use little_raft_node::testing::NodeExt;
use little_raft_node::{Bootstrap, CallError, Connect, ErrorKind, Node, NodeID};
use little_raft_node_simulator::MemoryNetwork;
use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use test_support::free_address;

/// Makes `to` a copy of a directory in which no node runs.
fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn wipe(cluster: &mut Cluster, id: u64) {
    cluster.halt(id);
    fs::remove_dir_all(cluster.directory(id)).unwrap();
}

fn wait_for_notice(node: &Node<Tickets>, text: &str) {
    wait_for(text, || node.status().notice.filter(|notice| notice.contains(text)));
}

fn wait_for_ticket(node: &Node<Tickets>, ticket: u64) {
    wait_for("the node has the ticket", || {
        node.read_stale(|tickets| tickets.latest).ok().filter(|latest| *latest == ticket)
    });
}

fn assert_accepts_no_writes(cluster: &Cluster) {
    let result = cluster.client().with_timeout(Duration::from_secs(2)).draw("lost").wait();
    assert!(matches!(result, Err(CallError::NotDone(_))), "{result:?}");
}

/// Waits until every node has a route to every other, which means that it persisted their
/// incarnations.
fn wait_until_connected(cluster: &Cluster) {
    let client = cluster.client();
    wait_for("all nodes reach each other", || {
        let status = client.client().status().wait().unwrap();
        let mut members = status.nodes.values().flat_map(|node| node.members.values());
        let is_cut = members.any(|member| matches!(member.state, MemberState::Unreachable { .. }));
        (status.is_ready() && !is_cut).then_some(())
    });
}

/// Three nodes that have given out ticket 1, and know each other.
fn cluster_in_use(network: Option<MemoryNetwork>) -> Cluster {
    let cluster = Cluster::new(3, network);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
    for node in cluster.nodes.values() {
        wait_for_ticket(node, 1);
    }
    wait_until_connected(&cluster);
    cluster
}

/// Adds an empty node that knows only its own address.
fn grow(cluster: &mut Cluster, id: u64) {
    let address = free_address();
    let node = Node::open(cluster.directory(id)).member(id, [(id, &address)]);
    cluster.nodes.insert(id, node.start().unwrap());
    cluster.client().client().add_node(id, &address).wait().unwrap();
    cluster.addresses.insert(id, address);
}

#[test]
fn founding_needs_all_nodes() {
    let mut cluster = Cluster::prepare(3, None);
    cluster.start(1);
    cluster.start(2);
    wait_for_notice(&cluster.nodes[&1], "node 3 cannot be reached");
    assert_accepts_no_writes(&cluster);
    cluster.start(3);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
}

#[test]
fn a_client_bootstraps_the_nodes_that_it_names_whatever_their_lists_say() {
    let cluster = Cluster::prepare(3, None);
    let start = |(id, address): (&u64, &String)| {
        Node::<Tickets>::open(cluster.directory(*id)).member(*id, [(*id, address)]).start().unwrap()
    };
    let nodes: Vec<_> = cluster.addresses.iter().map(start).collect();
    wait_for_notice(&nodes[0], "`bootstrap`");
    let tickets = cluster.client();
    let bootstrap = Bootstrap::new().nodes(cluster.addresses.clone());
    tickets.client().bootstrap(bootstrap.clone()).wait().unwrap();
    assert_eq!(nodes[0].status().voters(), [1, 2, 3].map(NodeID));
    assert_eq!(tickets.draw("a").wait(), Ok(1));
    let again = tickets.client().bootstrap(bootstrap).wait();
    assert!(matches!(again, Err(CallError::NotDone(_))), "{again:?}");
}

#[test]
fn two_of_three_nodes_cannot_go_back_to_a_backup() {
    let old = Cluster::new(1, None);
    old.client().draw("a").wait().unwrap();
    let backup = old.directory.path().join("backup");
    old.nodes[&1].backup(&backup).unwrap();
    // Node 1 is down, and may be the only one that has not lost its disk.
    let cluster = Cluster::prepare(3, None);
    let nodes = [2, 3].map(|id| cluster.waiting(id).start().unwrap());
    let refused = restore(&nodes[0], &backup);
    assert!(matches!(refused, Err(CallError::NotDone(_))), "{refused:?}");
    let _first = cluster.waiting(1).start().unwrap();
    assert_accepts_no_writes(&cluster);
    restore(&nodes[0], &backup).unwrap();
    assert_eq!(cluster.client().draw("b").wait(), Ok(2));
}

#[test]
fn a_wiped_node_waits_and_is_replaced_under_the_same_id_and_address() {
    let mut cluster = cluster_in_use(None);
    let tickets = cluster.client();
    // In the end no founder is left.
    for id in 1..=3 {
        let lost = cluster.nodes[&id].status().members[&NodeID(id)].replica;
        wipe(&mut cluster, id);
        cluster.start(id);
        let address = &cluster.addresses[&id];
        wait_for_notice(&cluster.nodes[&id], &format!("`add {id}={address}`"));
        assert_eq!(tickets.draw("b").wait(), Ok(id + 1));
        assert_eq!(cluster.nodes[&id].status().committed, 0);
        tickets.client().add_node(id, address).wait().unwrap();
        wait_for_ticket(&cluster.nodes[&id], id + 1);
        wait_until_connected(&cluster);
        assert_ne!(cluster.nodes[&id].status().members[&NodeID(id)].replica, lost);
    }
    for id in 1..=3 {
        cluster.halt(id);
    }
    cluster.start(1);
    cluster.start(3);
    assert_eq!(tickets.draw("c").wait(), Ok(5));
}

#[test]
fn a_wiped_node_does_not_vote() {
    let mut cluster = cluster_in_use(None);
    cluster.halt(3);
    assert_eq!(cluster.client().draw("only on nodes 1 and 2").wait(), Ok(2));
    cluster.halt(1);
    wipe(&mut cluster, 2);
    cluster.nodes.insert(2, cluster.waiting(2).start().unwrap());
    cluster.start(3);
    assert_accepts_no_writes(&cluster);
    cluster.start(1);
    assert_eq!(cluster.client().draw("b").wait(), Ok(3));
}

#[test]
fn two_wiped_nodes_of_three_found_no_new_cluster() {
    let mut cluster = cluster_in_use(None);
    cluster.halt(3);
    wipe(&mut cluster, 1);
    wipe(&mut cluster, 2);
    cluster.start(1);
    cluster.start(2);
    assert_accepts_no_writes(&cluster);
    cluster.start(3);
    for id in 1..=2 {
        wait_for_notice(&cluster.nodes[&id], "cannot be added to the cluster of node 3");
    }
    assert_accepts_no_writes(&cluster);
}

#[test]
fn wiped_founders_found_no_cluster_beside_the_members_that_have_joined() {
    let cluster = Cluster::prepare(5, None);
    let start = |id: u64| {
        let list = cluster.addresses.clone().into_iter().filter(|(it, _)| *it <= 2 || *it == id);
        let builder = Node::<Tickets>::open(cluster.directory(id)).member(id, list);
        builder.cluster("tickets").auto_join().start().unwrap()
    };
    let nodes = [1, 2, 3, 4, 5].map(start);
    nodes[0].bootstrap(Bootstrap::new()).wait().unwrap();
    // While the last promotion is under way, the four old voters must still form a quorum too (§6).
    let sees_five_voters = |node: &Node<Tickets>| {
        let members = node.status().members;
        members.values().filter(|it| it.is_voter && !it.awaits_vote).count() == 5
    };
    wait_for("all vote", || nodes.iter().all(sees_five_voters).then_some(()));
    assert_eq!(nodes[4].client().draw("a").wait(), Ok(1));
    for id in [1, 2] {
        nodes[id as usize - 1].halt().unwrap();
        fs::remove_dir_all(cluster.directory(id)).unwrap();
    }
    for founder in [1, 2].map(start) {
        assert_eq!(wait_for("it serves", || founder.read_stale(|tickets| tickets.latest).ok()), 1);
    }
}

#[test]
fn a_wiped_first_node_of_a_grown_cluster_serves_nothing_until_it_is_added() {
    let mut cluster = Cluster::new(1, None);
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
    grow(&mut cluster, 2);
    grow(&mut cluster, 3);
    wipe(&mut cluster, 1);
    let address = cluster.addresses[&1].clone();
    let alone = Node::<Tickets>::open(cluster.directory(1)).member(1, [(1, &address)]);
    let alone = alone.start().unwrap();
    wait_for_notice(&alone, &format!("`add 1={address}`"));
    let result = alone.client().with_timeout(Duration::from_secs(1)).draw("lost").wait();
    assert!(matches!(result, Err(CallError::NotDone(_))), "{result:?}");
    // Clients that know the other nodes keep working.
    assert_eq!(cluster.client().draw("b").wait(), Ok(2));
    cluster.client().client().add_node(1, &address).wait().unwrap();
    wait_for_ticket(&alone, 2);
}

#[test]
fn a_node_that_has_founded_a_cluster_of_its_own_is_not_added() {
    let cluster = cluster_in_use(None);
    let address = free_address();
    let open = || Node::<Tickets>::open(cluster.directory(4)).member(4, [(4, &address)]);
    let add = || cluster.client().client().add_node(4, &address).wait();
    let alone = open().bootstrap().start().unwrap();
    assert_eq!(alone.client().draw("alone").wait(), Ok(1));
    let Err(CallError::NotDone(reason)) = add() else { panic!("it was added") };
    assert!(reason.contains("belongs to another cluster"), "{reason}");
    alone.halt().unwrap();
    fs::remove_dir_all(cluster.directory(4)).unwrap();
    let joined = open().start().unwrap();
    add().unwrap();
    assert_eq!(joined.client().draw("together").wait(), Ok(2));
}

#[test]
fn a_new_node_that_lists_the_members_needs_no_join() {
    let mut cluster = cluster_in_use(None);
    cluster.addresses.insert(4, free_address());
    cluster.start(4);
    wait_for_notice(&cluster.nodes[&4], "`add 4=");
    cluster.client().client().add_node(4, &cluster.addresses[&4]).wait().unwrap();
    wait_for_ticket(&cluster.nodes[&4], 1);
}

#[test]
fn a_rolled_back_directory_stops_and_stays_stopped() {
    roll_back(None);
}

#[test]
fn a_rolled_back_directory_stops_when_the_nodes_use_a_transport() {
    roll_back(Some(MemoryNetwork::default()));
}

fn roll_back(network: Option<MemoryNetwork>) {
    let mut cluster = cluster_in_use(network);
    let older = cluster.directory(4);
    cluster.halt(3);
    copy(&cluster.directory(3), &older);
    cluster.start(3);
    wait_until_connected(&cluster);
    cluster.halt(3);
    // The next start repeats the counter of the incarnation that the others remember.
    copy(&older, &cluster.directory(3));
    let error = error_of(cluster.builder(3).start());
    assert_eq!(error.kind(), ErrorKind::StaleData, "{error}");
    assert_eq!(cluster.client().draw("b").wait(), Ok(2));

    // The node no longer needs a witness.
    cluster.halt(1);
    cluster.halt(2);
    assert_eq!(cluster.builder(3).start().err(), Some(error));

    fs::remove_dir_all(cluster.directory(3)).unwrap();
    for id in 1..=3 {
        cluster.start(id);
    }
    cluster.client().client().add_node(3, &cluster.addresses[&3]).wait().unwrap();
    wait_for_ticket(&cluster.nodes[&3], 2);
}

#[cfg(unix)]
#[test]
fn an_idle_node_stops_when_its_directory_is_moved_deleted_or_replaced() {
    let cluster = cluster_in_use(None);
    let moved = |id: u64| cluster.directory(id + 10);
    fs::rename(cluster.directory(1), moved(1)).unwrap();
    fs::remove_dir_all(cluster.directory(2).join("log")).unwrap();
    // Even a copy of the same directory will lack the next write.
    let lock = cluster.directory(3).join("log/lock");
    fs::copy(&lock, moved(3)).unwrap();
    fs::rename(moved(3), &lock).unwrap();
    for node in cluster.nodes.values() {
        assert!(matches!(error_of(Ok(node.clone())).kind(), ErrorKind::Io(_)));
    }
}

#[test]
fn a_node_that_has_lost_what_it_had_acknowledged_stops() {
    let mut cluster = Cluster::prepare(3, None);
    // Another leader would not know what the node has acknowledged.
    let election = (Duration::from_secs(5), Duration::from_secs(6));
    for id in 1..=3 {
        let node = cluster.builder(id).timeouts(Duration::from_millis(50), election);
        cluster.nodes.insert(id, node.start().unwrap());
    }
    let tickets = cluster.client().with_timeout(Duration::from_secs(60));
    tickets.draw("a").wait().unwrap();
    tickets.client().transfer_leadership(1).wait().unwrap();
    wait_for_ticket(&cluster.nodes[&2], 1);
    let (dir, older) = (cluster.directory(2), cluster.directory(4));
    cluster.halt(2);
    copy(&dir, &older);
    cluster.start(2);
    tickets.draw("b").wait().unwrap();
    let committed = tickets.client().status().wait().unwrap().nodes[&NodeID(1)].committed;
    wait_for("node 2 has acknowledged it", || {
        (cluster.nodes[&1].status().members[&NodeID(2)].durable_index >= Some(committed))
            .then_some(())
    });
    cluster.halt(2);
    roll_back_within_incarnation(&older, &dir);
    let error = error_of(cluster.builder(2).start());
    assert_eq!(error.kind(), ErrorKind::StaleData, "{error}");
    assert!(
        error.to_string().contains("it previously acknowledged the log up to index"),
        "{error}"
    );
    assert_eq!(tickets.draw("c").wait(), Ok(3));
}

/// Like an image that was made during the latest incarnation: only its history is up to date.
fn roll_back_within_incarnation(older: &Path, dir: &Path) {
    fs::copy(dir.join("node"), older.join("node")).unwrap();
    copy(older, dir);
}

#[test]
fn a_node_stops_when_the_leader_conflicts_with_a_committed_entry() {
    lose_committed_entries(false);
}

#[test]
fn a_node_that_was_restarted_notices_that_too() {
    lose_committed_entries(true);
}

fn lose_committed_entries(is_restarted: bool) {
    let network = MemoryNetwork::default();
    let mut cluster = cluster_in_use(Some(network.clone()));
    let tickets = cluster.client();
    // Make sure that no other node leads in the latest term that node 1 knows.
    tickets.client().transfer_leadership(1).wait().unwrap();
    let older = cluster.directory(4);
    cluster.halt(2);
    copy(&cluster.directory(2), &older);
    cluster.start(2);
    cluster.halt(3);
    for number in 2..=9 {
        assert_eq!(tickets.draw("a").wait(), Ok(number));
    }
    wait_for_ticket(&cluster.nodes[&1], 9);
    network.isolate(1);
    if is_restarted {
        cluster.nodes.remove(&1).unwrap().stop().unwrap();
        cluster.start(1);
    }
    cluster.halt(2);
    roll_back_within_incarnation(&older, &cluster.directory(2));
    cluster.start(2);
    cluster.start(3);
    let others = TicketsClient::connect([&cluster.addresses[&3]]);
    wait_for("another leader", || cluster.nodes[&3].status().leader);
    assert_eq!(others.draw("b").wait(), Ok(2));
    network.heal();

    let error = error_of(Ok(cluster.nodes.remove(&1).unwrap()));
    assert_eq!(error.kind(), ErrorKind::LogConflict, "{error}");
    // A restart does not delete what only this node has.
    assert_eq!(error_of(cluster.builder(1).start()).kind(), ErrorKind::LogConflict);
    assert_eq!(others.draw("b").wait(), Ok(3));
}

#[test]
fn a_clone_is_ignored() {
    // A clone of an earlier incarnation, and one of the present one.
    for is_recent in [false, true] {
        let mut cluster = cluster_in_use(None);
        let (dir, clone) = (cluster.directory(3), cluster.directory(4));
        cluster.halt(3);
        copy(&dir, &clone);
        cluster.start(3);
        wait_until_connected(&cluster);
        if is_recent {
            fs::copy(dir.join("node"), clone.join("node")).unwrap();
        }
        let mut addresses = cluster.addresses.clone();
        addresses.insert(3, free_address());
        let started = Node::<Tickets>::open(clone).member(3, addresses).bootstrap().start();
        if is_recent {
            wait_for_notice(started.as_ref().unwrap(), "is not a member");
        } else {
            assert_eq!(error_of(started).kind(), ErrorKind::StaleData);
        }

        // The quorum now depends on the original, which must not be mistaken for a clone when it
        // restarts.
        cluster.halt(2);
        assert_eq!(cluster.client().draw("b").wait(), Ok(2));
        cluster.halt(3);
        cluster.start(3);
        assert_eq!(cluster.client().draw("c").wait(), Ok(3));
    }
}

#[test]
fn a_restart_without_a_leader_never_shows_an_older_state() {
    let mut cluster = cluster_in_use(None);
    for number in 2..=20 {
        assert_eq!(cluster.client().draw("a").wait(), Ok(number));
    }
    for id in 1..=3 {
        wait_for_ticket(&cluster.nodes[&id], 20);
    }
    for id in 1..=3 {
        cluster.halt(id);
    }
    // As after a power cut: this file is not synced.
    fs::write(cluster.directory(3).join("commit"), "torn").unwrap();
    for id in 1..=3 {
        cluster.start(id);
        let (sender, seen) = mpsc::channel();
        cluster.nodes[&id].watch(move |tickets| {
            sender.send(tickets.latest).unwrap();
            ControlFlow::Break(())
        });
        match cluster.nodes[&id].read_stale(|tickets| tickets.latest) {
            Ok(latest) => assert_eq!(latest, 20),
            Err(error) => assert_eq!(error.kind(), ErrorKind::NotCurrent),
        }
        cluster.halt(id);
        assert!(seen.iter().all(|latest| latest == 20));
    }
}

#[test]
fn a_restart_without_a_leader_replays_what_was_committed() {
    let mut cluster = cluster_in_use(None);
    // An undecided entry would keep the state from being current, so retry until the log is quiet.
    wait_for("the earlier state", || {
        let committed = cluster.nodes[&1].status().committed;
        for node in std::mem::take(&mut cluster.nodes).into_values().rev() {
            node.halt().unwrap();
        }
        cluster.start(1);
        if let Ok(latest) = cluster.nodes[&1].read_stale(|tickets| tickets.latest) {
            assert_eq!(latest, 1);
            assert!(cluster.nodes[&1].status().committed >= committed);
            return Some(());
        }
        cluster.start(2);
        cluster.start(3);
        wait_until_connected(&cluster);
        std::thread::sleep(Duration::from_millis(300));
        None
    });
}

#[test]
fn all_nodes_move_at_once() {
    let mut cluster = cluster_in_use(None);
    for id in 1..=3 {
        cluster.halt(id);
    }
    cluster.addresses = (1..=3).map(|id| (id, free_address())).collect();
    for id in 1..=3 {
        cluster.start(id);
    }
    let tickets = cluster.client();
    wait_for_notice(&cluster.nodes[&2], "`bootstrap --in-place`");
    assert_accepts_no_writes(&cluster);
    tickets.client().bootstrap(Bootstrap::new().in_place()).wait().unwrap();
    assert_eq!(tickets.draw("b").wait(), Ok(2));
    wait_until_connected(&cluster);
    assert_eq!(tickets.draw("c").wait(), Ok(3));

    // Now the log has the new addresses, so the nodes need no list.
    for id in 1..=3 {
        wait_for_ticket(&cluster.nodes[&id], 3);
    }
    for id in 1..=3 {
        cluster.halt(id);
    }
    for (id, address) in std::mem::take(&mut cluster.addresses) {
        cluster.addresses = BTreeMap::from([(id, address)]);
        cluster.start(id);
    }
    assert_eq!(tickets.draw("d").wait(), Ok(4));
}

#[test]
fn a_node_without_its_log_does_not_start() {
    let mut cluster = cluster_in_use(None);
    cluster.halt(2);
    fs::remove_dir_all(cluster.directory(2).join("log")).unwrap();
    let error = cluster.builder(2).start().err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("the log is missing"), "{error}");
}

#[test]
fn a_wrong_address_into_another_cluster_stops_no_node() {
    keep_warnings();
    let mut cluster = cluster_in_use(None);
    let mut other = cluster_in_use(None);
    // After a power cut, node 3 comes back first.
    for id in 1..=3 {
        cluster.halt(id);
        other.halt(id);
    }
    cluster.start(3);
    let missing = other.addresses.insert(3, cluster.addresses[&3].clone()).unwrap();
    other.start(1);
    other.start(2);
    let warning = format!("node 3 cannot be reached at {missing}");
    wait_for("they have tried all addresses", || warning_with(&warning));
    assert_eq!(
        other.nodes[&1].client().with_timeout(Duration::from_secs(60)).count().wait(),
        Ok(1)
    );
    cluster.start(1);
    assert_eq!(cluster.client().draw("b").wait(), Ok(2), "this needs node 3");
    assert!(cluster.nodes.values().chain(other.nodes.values()).all(Node::is_running));
}

#[test]
fn a_node_with_the_directory_of_another_cluster_is_ignored() {
    keep_warnings();
    let mut cluster = cluster_in_use(None);
    let mut other = cluster_in_use(None);
    cluster.halt(3);
    for id in 1..=3 {
        other.halt(id);
    }
    let wrong =
        Node::<Tickets>::open(other.directory(3)).member(3, cluster.addresses.clone()).bootstrap();
    let wrong = wrong.start().unwrap();
    let warning = format!("node 3 at {} belongs to another cluster", cluster.addresses[&3]);
    wait_for("a warning", || warning_with(&warning));
    assert_eq!(cluster.client().draw("b").wait(), Ok(2));
    assert_eq!(wrong.status().leader, None);
    wrong.halt().unwrap();
    cluster.start(3);
    cluster.halt(1);
    assert_eq!(cluster.client().draw("b").wait(), Ok(3));
}
