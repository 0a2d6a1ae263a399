//! A node inside a program: its handle, its leadership, and reads at each node.

use crate::support::{
    Cluster, Tickets, TicketsClient, keep_warnings, restore, wait_for, warning_with,
};
use little_raft_node::offline::inspect;
use little_raft_node::{
    Connect, Consistency, ErrorKind, Node, NodeID, OrStop, now, replicated, term, version,
};
use little_raft_node_simulator::MemoryNetwork;
use metrics_exporter_prometheus::PrometheusBuilder;
use pollster::block_on;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, SystemTime};
use test_support::free_address;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Probe;

#[replicated]
impl Probe {
    pub fn claim(&mut self) -> usize {
        term()
    }

    /// Tells the nodes of a process apart.
    pub fn thread(&self) -> String {
        format!("{:?}", thread::current().id())
    }

    pub fn fail(&mut self) {
        // A method cannot hide that its machine has failed.
        let _ = std::panic::catch_unwind(|| Err::<(), _>("the disk is gone").or_stop());
    }
}

fn start_probes(cluster: &Cluster, network: &MemoryNetwork) -> BTreeMap<u64, Node<Probe>> {
    let start = |id: &u64| {
        let node =
            Node::open(cluster.directory(*id)).member(*id, cluster.addresses.clone()).bootstrap();
        (*id, node.transport(network.transport(*id)).start().unwrap())
    };
    cluster.addresses.keys().map(start).collect()
}

#[test]
fn a_program_learns_when_its_node_leads_and_methods_know_the_term() {
    let cluster = Cluster::prepare(3, None);
    let network = MemoryNetwork::default();
    let nodes = start_probes(&cluster, &network);
    nodes[&1].client().client().transfer_leadership(1).wait().unwrap();
    let first = block_on(nodes[&1].elected()).unwrap();
    assert!(nodes[&1].client().claim().wait().unwrap() >= first);
    let deposed = nodes[&1].deposed(first);
    network.isolate(1);
    let seen = wait_for("a new leader", || {
        let seen = nodes[&2].leadership();
        seen.leader.is_some_and(|leader| leader != NodeID(1)).then_some(seen)
    });
    assert!(seen.term > first);
    assert!(nodes[&2].client().claim().wait().unwrap() >= seen.term);
    block_on(deposed).unwrap();
    let never = nodes[&1].elected();
    nodes[&1].stop().unwrap();
    assert_eq!(never.wait().unwrap_err().kind(), ErrorKind::Stopped);
}

#[test]
fn terms_do_not_go_back_when_a_cluster_is_restored() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let open =
        |name| Node::<Probe>::open(directory.path().join(name)).member(1, [(1, "127.0.0.1:0")]);
    open("old").bootstrap().start().unwrap().backup(&backup).unwrap();
    let old = wait_for("the directory is free", || open("old").start().ok());
    let latest = old.client().claim().wait().unwrap();
    let new = open("new").start().unwrap();
    restore(&new, &backup).unwrap();
    assert!(new.client().claim().wait().unwrap() > latest);
}

#[test]
fn a_backup_is_refused_if_the_addresses_also_lead_to_a_restored_copy() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let addresses = [free_address(), free_address()];
    let open = |name, address: &String| {
        Node::<Probe>::open(directory.path().join(name)).member(1, [(1, address.clone())])
    };
    let real = open("real", &addresses[0]).bootstrap().start().unwrap();
    real.backup(&backup).unwrap();
    let copy = open("copy", &addresses[1]).start().unwrap();
    restore(&copy, &backup).unwrap();
    let client = little_raft_node::Client::connect(addresses);
    let error = client.backup(directory.path().join("next")).wait().unwrap_err();
    assert!(error.to_string().contains("different clusters"), "{error}");
}

#[test]
fn linearizable_reads_are_done_at_the_node_that_is_asked() {
    let cluster = Cluster::prepare(3, None);
    let nodes = start_probes(&cluster, &MemoryNetwork::default());
    nodes[&1].client().claim().wait().unwrap();
    for node in nodes.values() {
        let own =
            wait_for("it serves", || node.read_with(Consistency::Local, Probe::thread).wait().ok());
        // A node forwards the call if it cannot answer right now.
        let client = node.client().with_consistency(Consistency::Local);
        let at_home = (0..20).filter(|_| client.thread().wait().unwrap() == own).count();
        assert!(at_home > 10, "{at_home} of 20");
    }
    wait_for("one leader answers all", || {
        let threads: BTreeSet<_> =
            nodes.values().map(|it| it.client().thread().wait().unwrap()).collect();
        (threads.len() == 1).then_some(())
    });
}

#[test]
fn a_node_that_is_partitioned_answers_only_stale_reads() {
    let network = MemoryNetwork::default();
    let cluster = Cluster::new(3, Some(network.clone()));
    let tickets = cluster.nodes[&1].client();
    let follower = &cluster.nodes[&3];
    let latest = |consistency| follower.read_with(consistency, |tickets| tickets.latest);
    tickets.client().transfer_leadership(1).wait().unwrap();
    for number in 1..=20 {
        assert_eq!(tickets.draw("a").wait(), Ok(number));
        assert_eq!(latest(Consistency::Local).wait(), Ok(number));
    }
    assert_eq!(latest(Consistency::Leader).wait().unwrap_err().kind(), ErrorKind::NotCurrent);

    network.isolate(3);
    let write = tickets.draw("b");

    assert_eq!(write.wait(), Ok(21));
    let own_write = Consistency::AtLeast(write.index().unwrap());
    for read in [latest(own_write), latest(Consistency::Local)] {
        assert_eq!(read.wait().unwrap_err().kind(), ErrorKind::NotCurrent);
    }
    assert_eq!(latest(Consistency::Stale).wait(), Ok(20));
    assert_eq!(follower.client().with_consistency(Consistency::Stale).count().wait(), Ok(20));
    // This client goes on to a node that has the write.
    let client = TicketsClient::connect([3, 1].map(|id| &cluster.addresses[&id]));
    assert_eq!(client.with_consistency(own_write).count().wait(), Ok(21));
    let arrival = follower.read_when(|tickets| tickets.owners.get(&21).cloned());
    network.heal();
    assert_eq!(block_on(arrival), Ok("b".into()));
    assert_eq!(latest(own_write).wait(), Ok(21));
}

#[test]
fn all_clones_of_a_handle_learn_why_the_node_has_stopped() {
    let directory = tempfile::tempdir().unwrap();
    let open =
        || Node::<Probe>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = open().start().unwrap();
    let clone = node.clone();
    drop(node);
    let stopped = clone.stopped();
    let unanswered = clone.read_when(|_| None::<()>);
    let _call = clone.client().fail();
    let error = block_on(stopped).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::MachineFailed);
    assert!(error.to_string().contains("`fail` at log index"), "{error}");
    assert!(error.to_string().contains("the disk is gone (at "), "{error}");
    assert_eq!(block_on(clone.shutdown()), Err(error));
    assert_eq!(unanswered.wait().unwrap_err().kind(), ErrorKind::Stopped);
    assert_eq!(clone.read_stale(|_| ()).unwrap_err().kind(), ErrorKind::Stopped);
    inspect::<Probe>(directory.path()).expect("the directory is free");
}

#[test]
fn a_read_that_nobody_waits_for_is_forgotten() {
    let cluster = Cluster::new(1, None);
    let token = Arc::new(());
    let held = token.clone();
    drop(cluster.nodes[&1].read_when(move |_| (Arc::strong_count(&held) == 0).then_some(())));
    cluster.client().draw("a").wait().unwrap();
    wait_for("its function is dropped", || (Arc::strong_count(&token) == 1).then_some(()));
}

#[test]
fn a_node_is_healthy_again_when_a_stuck_call_returns() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Probe>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.stuck_after(Duration::from_millis(100)).start().unwrap();
    let (go_on, gate) = mpsc::channel::<()>();
    let read = node.read_with(Consistency::Stale, move |_| gate.recv().unwrap_or_default());
    let call = wait_for("it is named", || node.status().stuck_in);
    assert_eq!(call.method, "Node::read_with");
    assert!(node.status().health().is_err());
    assert_eq!(node.read_stale(|_| ()).unwrap_err().kind(), ErrorKind::NotCurrent);
    drop(go_on);
    read.wait().unwrap();
    wait_for("it is healthy", || node.status().health().ok());
}

#[test]
fn a_node_is_neither_healthy_nor_the_leader_while_its_event_loop_is_stuck() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let has_gauge = |value| {
        let line = format!(r#"little_raft_is_healthy{{cluster="little-raft",node="1"}} {value}"#);
        recorder.handle().render().contains(&line)
    };
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Probe>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let (go_on, gate) = mpsc::channel::<()>();
    let node = node.on_status(move |status| {
        if status.health().is_ok() {
            let _ = gate.recv();
        }
    });
    let node = metrics::with_local_recorder(&recorder, || node.start().unwrap());
    let deposed = node.deposed(node.elected().wait().unwrap());
    let thread = wait_for("it says so", || node.status().stuck_in);
    assert_eq!(thread.method, "event loop");
    assert!(has_gauge(0));
    deposed.wait().unwrap();
    drop(go_on);
    wait_for("it is healthy", || (node.status().health().is_ok() && has_gauge(1)).then_some(()));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct SlowAlarm;

/// While a test holds this, the applier of a `SlowAlarm` hangs between two calls.
static ALARM: Mutex<()> = Mutex::new(());

#[replicated]
impl SlowAlarm {
    fn next_ring(&self) -> Option<SystemTime> {
        drop(ALARM.lock());
        None
    }

    #[call_at(next_ring)]
    fn ring(&mut self) {}
}

#[test]
fn a_node_is_not_healthy_while_its_applier_hangs_outside_of_any_call() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<SlowAlarm>::open(directory.path()).member(1, [(1, free_address())]);
    let node = node.bootstrap().stuck_after(Duration::from_millis(100)).start().unwrap();
    wait_for("it is healthy", || node.status().health().ok());
    let _held = ALARM.lock();
    wait_for("it says so", || node.status().stuck_in);
}

#[test]
fn two_clusters_in_one_process_have_their_own_metrics_and_log_lines() {
    keep_warnings();
    let recorder = PrometheusBuilder::new().build_recorder();
    let directory = tempfile::tempdir().unwrap();
    let start = |name: &str, count: u64| {
        let node = Node::<Tickets>::open(directory.path().join(name)).cluster(name);
        let node = node.member(1, (1..=count).map(|id| (id, free_address()))).bootstrap();
        metrics::with_local_recorder(&recorder, || node.start().unwrap())
    };
    let leads = start("alone", 1);
    let _waits = start("waiting", 3);
    leads.watch(|_| panic!("on purpose"));
    wait_for("both metrics", || {
        let text = recorder.handle().render();
        let has = |line| text.contains(&format!("little_raft_is_leader{line}"));
        (has(r#"{cluster="alone",node="1"} 1"#) && has(r#"{cluster="waiting",node="1"} 0"#))
            .then_some(())
    });
    wait_for("a line of one", || warning_with("[alone 1] a function that watches"));
    wait_for("a line of the other", || warning_with("[waiting 1] this node is empty"));
}

#[test]
fn dropping_the_last_handle_frees_the_directory_and_the_port() {
    let mut cluster = Cluster::prepare(1, None);
    for ticket in 1..=5 {
        cluster.start(1);
        let node = cluster.nodes.remove(&1).unwrap();
        assert_eq!(node.client().draw("a").wait(), Ok(ticket));
    }
}

#[test]
fn a_watcher_may_drop_the_last_handle() {
    let mut cluster = Cluster::new(1, None);
    let node = cluster.nodes.remove(&1).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel::<Node<_>>();
    let (done, is_done) = std::sync::mpsc::channel();
    node.watch(move |_| {
        drop(receiver.recv());
        done.send(()).unwrap();
        std::ops::ControlFlow::Break(())
    });
    sender.send(node).unwrap();
    is_done.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
}

#[test]
fn nothing_sees_the_state_after_the_machine_has_failed_in_a_watch() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Probe>::open(directory.path()).member(1, [(1, free_address())]);
    let node = node.bootstrap().start().unwrap();
    node.client().claim().wait().unwrap();
    let mut results = [Ok(ControlFlow::Continue(())), Err("the disk is gone")].into_iter();
    node.watch(move |_| results.next().unwrap().or_stop());
    let (report, looks) = mpsc::channel();
    node.watch(move |_| {
        report.send(()).unwrap();
        ControlFlow::Continue(())
    });
    looks.recv().unwrap();
    let client = node.client();
    let _change = client.claim();
    assert!(looks.recv().is_err(), "the second watch was called again");
}

#[test]
fn functions_in_the_process_see_the_version_the_term_and_the_time_of_the_cluster() {
    struct Seen {
        version: u32,
        term: usize,
        time: SystemTime,
        time_later: SystemTime,
    }
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Probe>::open(directory.path()).member(1, [(1, free_address())]);
    let node = node.bootstrap().start().unwrap();
    let claimed = node.client().claim().wait().unwrap();
    let look = |_: &Probe| {
        let time = now();
        // The machine's clock goes on during a read, but the cluster time does not.
        thread::sleep(Duration::from_millis(1));
        Seen { version: version(), term: term(), time, time_later: now() }
    };
    let watched = node.read_when(move |probe| Some(look(probe))).wait().unwrap();
    let read = node.read_with(Consistency::Local, look).wait().unwrap();
    for seen in [&watched, &read] {
        assert_eq!(seen.version, 1);
        assert_eq!(seen.term, claimed);
        assert_eq!(seen.time_later, seen.time);
    }
    assert!(read.time >= watched.time);
}
