//! What people do with a running cluster: watch it, back it up, restore it, change its members.

use crate::support::{
    Cluster, Tickets, TicketsClient, keep_warnings, restore, send_frame, wait_for, warning_with,
};
use little_raft_node::cli::serve_with;
use little_raft_node::offline::inspect;
use little_raft_node::service::{Capture, InMemory};
use little_raft_node::status::MemberState;
use little_raft_node::testing::NodeExt;
use little_raft_node::transport::{Arrivals, ConnectionID, Transport};
use little_raft_node::{
    Bootstrap, Call, CallError, Client, Connect, Consistency, ErrorKind, Node, NodeID, now,
    replicated,
};
use little_raft_node_logic::simulation::{
    Code, Command, HEADER, IdempotencyKey, SessionCall, arguments,
};
use little_raft_node_simulator::MemoryNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::iter;
use std::net::{TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, SystemTime};
use test_support::free_address;

#[test]
fn a_program_sees_each_change_of_the_state() {
    let cluster = Cluster::new(3, None);
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    let (sender, latest) = mpsc::channel();
    cluster.nodes[&2].watch(move |tickets: &Tickets| {
        sender.send(tickets.latest).unwrap();
        if tickets.latest == 5 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    for _ in 0..9 {
        tickets.draw("b").wait().unwrap();
    }
    // The sender is dropped when the function has seen enough.
    let mut seen: Vec<u64> = latest.iter().collect();
    seen.dedup();
    // The watch may have run once before this node applied the first ticket.
    assert_eq!(seen[seen.len() - 5..], [1, 2, 3, 4, 5]);
}

/// Awaits a call once.
fn await_call<R: DeserializeOwned>(call: &mut Call<R>) -> Result<R, CallError> {
    loop {
        match pin!(&mut *call).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => return result,
            Poll::Pending => thread::sleep(Duration::from_millis(5)),
        }
    }
}

#[test]
fn a_caller_can_wait_for_a_change_while_leaders_change() {
    let mut cluster = Cluster::new(3, None);
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    assert_eq!(tickets.wait_for_owner(1).wait(), Ok("a".into()));
    // Through each node, so that some calls are forwarded to the leader.
    let mut calls = Vec::new();
    for address in cluster.addresses.values() {
        calls.push(TicketsClient::connect([address.clone()]).wait_for_owner(3));
    }
    // Ticket 2 was not drawn yet, so this call runs out of time.
    let early = tickets.with_timeout(Duration::from_millis(300)).wait_for_owner(2);
    assert_eq!(early.wait(), Err(CallError::Unknown));
    let mut awaited = tickets.with_timeout(Duration::from_millis(300)).wait_for_owner(2);
    assert_eq!(await_call(&mut awaited), Err(CallError::Unknown));
    let leader = cluster.leader();
    cluster.halt(leader);
    assert_eq!(tickets.draw("b").wait(), Ok(2));
    assert_eq!(early.wait(), Ok("b".into()));
    assert_eq!(await_call(&mut awaited), Ok("b".into()));
    cluster.start(leader);
    assert_eq!(tickets.draw("c").wait(), Ok(3));
    for call in calls {
        let owner = loop {
            match call.wait() {
                Err(CallError::Unknown) => {}
                owner => break owner,
            }
        };
        assert_eq!(owner, Ok("c".into()));
    }
}

#[test]
fn a_call_that_was_not_done_or_was_dropped_before_it_was_sent_never_happens() {
    let mut cluster = Cluster::new(1, None);
    cluster.halt(1);
    let tickets = cluster.client();
    let hasty = tickets.with_timeout(Duration::from_millis(50)).draw("hasty");
    assert!(matches!(hasty.wait(), Err(CallError::NotDone(_))));
    drop(tickets.draw("dropped"));
    let kept = tickets.draw("kept");
    cluster.start(1);
    assert_eq!(kept.wait(), Ok(1));
    assert!(matches!(hasty.wait(), Err(CallError::NotDone(_))));
    assert_eq!(tickets.count().wait(), Ok(1));
}

#[test]
fn several_threads_can_wait_for_one_call() {
    let cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    let call = tickets.with_timeout(Duration::from_secs(60)).wait_for_owner(1);
    thread::scope(|scope| {
        let threads = [(); 3].map(|()| scope.spawn(|| call.wait()));
        tickets.draw("Ann").wait().unwrap();
        for thread in threads {
            assert_eq!(thread.join().unwrap(), Ok("Ann".into()));
        }
    });
}

#[test]
fn queries_that_wait_do_not_fill_the_memory() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Page>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.memory_budget(128 << 20).start().unwrap();
    let page = node.client().with_timeout(Duration::from_secs(60));
    page.set("").wait().unwrap();
    let text = "x".repeat(3 << 20);
    let mut waiting: Vec<_> = (0..4).map(|_| page.wait_for_text(&text)).collect();
    let refused = waiting.pop().unwrap().wait().unwrap_err().to_string();
    assert!(refused.contains("too many queries"), "{refused}");
    page.set(&text).wait().unwrap();
    wait_for("capacity for queries", || page.wait_for_text(&text).wait().ok());
}

#[test]
fn a_call_is_done_although_no_caller_waits_for_it() {
    let cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    tickets.count().wait().unwrap();
    // While this waits, no reply arrives after which the client would send the next call anyway.
    let owner = tickets.wait_for_owner(1);
    let call = tickets.draw("Ann");
    let observer = cluster.client();
    wait_for("the call is sent", || (observer.count().wait().unwrap() == 1).then_some(()));
    assert_eq!(owner.wait().unwrap(), "Ann");
    assert_eq!(call.wait().unwrap(), 1);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Lease {
    ends_at: Option<SystemTime>,
}

#[replicated]
impl Lease {
    pub fn take(&mut self, length: Duration) {
        self.ends_at = Some(now() + length);
    }

    pub fn wait_for_end(&self) -> Poll<()> {
        let is_held = self.ends_at.is_some_and(|end| now() < end);
        if is_held { Poll::Pending } else { Poll::Ready(()) }
    }
}

#[test]
fn a_caller_can_wait_for_a_time_although_nothing_changes() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Lease>::open(directory.path());
    let node = node.member(1, [(1, free_address())]).bootstrap().start().unwrap();
    let lease = node.client();
    lease.take(Duration::from_millis(200)).wait().unwrap();
    assert_eq!(lease.wait_for_end().wait(), Ok(()));
    // A long lease does not expire in time.
    lease.take(Duration::from_secs(3600)).wait().unwrap();
    let patient = lease.client().with_timeout(Duration::from_millis(300));
    assert_eq!(LeaseClient::with(patient).wait_for_end().wait(), Err(CallError::Unknown));
}

#[test]
fn commands_that_cannot_be_understood_are_explained() {
    // Otherwise `serve_with` would install its logger.
    keep_warnings();
    let error = |arguments: &str| {
        let arguments: Vec<String> = arguments.split(' ').map(str::to_string).collect();
        serve_with::<Tickets>(&arguments).unwrap_err().to_string()
    };
    assert!(error("backup --nodes 127.0.0.1:1").contains("<FILE>"));
    assert!(error("add 4 --nodes 127.0.0.1:1").contains("is not ID=ADDRESS"));
    assert!(
        error("--id 1 --data --nodes 1=127.0.0.1:1").contains("a value is required for '--data")
    );
    assert!(error("delete 4 --nodes 127.0.0.1:1").contains("unrecognized subcommand 'delete'"));
    assert!(error("status --nodes 127.0.0.1:1").contains("no node responded"));
    assert!(error("health --nodes 3=127.0.0.1:1,4=127.0.0.1:2").contains("127.0.0.1:1:"));
    // Without the check, the node would fail too, but because it is not in the list.
    let twice = error("--id 2 --data unused --nodes 1=127.0.0.1:1,1=127.0.0.1:2");
    assert!(twice.contains("node 1 twice"), "{twice}");
}

#[test]
fn a_change_that_reaches_no_node_says_what_it_is_waiting_for() {
    keep_warnings();
    let client = Client::connect(["127.0.0.1:3"]);
    let _change = client.remove_node(3);
    let expected = "still waiting: no leader could be reached; 127.0.0.1:3:";
    wait_for("the client reports the address", || warning_with(expected));
}

#[test]
fn a_function_that_panics_while_watching_does_not_stop_the_node() {
    let cluster = Cluster::new(1, None);
    cluster.nodes[&1].watch(|_| panic!("on purpose"));
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
}

#[test]
fn a_new_cluster_begins_with_a_backup() {
    let old = Cluster::new(3, None);
    let tickets = old.client();
    for _ in 0..20 {
        tickets.draw("a").wait().unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let fetched = directory.path().join("fetched");
    tickets.client().backup(&fetched).wait().unwrap();
    let written = directory.path().join("written");
    wait_for("node 3 has all tickets", || {
        old.nodes[&3].read_stale(|tickets| tickets.latest == 20).unwrap().then_some(())
    });
    old.nodes[&3].backup(&written).unwrap();
    tickets.draw("not in the backups").wait().unwrap();

    for backup in [fetched, written] {
        // Different ids, different addresses, and fewer nodes.
        let addresses = BTreeMap::from([(7, free_address()), (8, free_address())]);
        let start = |id: u64| {
            let node = Node::<Tickets>::open(backup.with_extension(id.to_string()));
            node.member(id, addresses.clone()).start().unwrap()
        };
        let mut nodes = [start(7), start(8)];
        restore(&nodes[1], &backup).unwrap();
        let client = TicketsClient::connect(addresses.values().cloned());
        assert_eq!(client.draw("b").wait(), Ok(21));
        assert_eq!(client.owner(20).wait(), Ok(Some("a".into())));
        let status = nodes[0].status();
        assert_eq!(status.members.keys().copied().collect::<Vec<_>>(), [7, 8].map(NodeID));
        // A restart with the same arguments keeps the current state.
        nodes = nodes.map(|node| {
            let id = node.status().id;
            node.halt().unwrap();
            start(id.into())
        });
        assert_eq!(client.draw("b").wait(), Ok(22));
        drop(nodes);
    }
}

/// A state whose captures are not written until the test opens the gate.
struct Gated;

static GATE: RwLock<()> = RwLock::new(());

impl InMemory for Gated {
    fn create() -> Gated {
        Gated
    }

    fn capture(&self) -> Capture {
        Box::new(|_| {
            drop(GATE.read());
            Ok(())
        })
    }

    fn load(_from: &mut dyn Read) -> io::Result<Gated> {
        Ok(Gated)
    }
}

#[replicated]
impl Gated {
    pub fn touch(&mut self) {}
}

#[test]
fn many_backups_at_once_do_not_fill_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let node =
        Node::<Gated>::open(&data).member(1, [(1, free_address())]).bootstrap().start().unwrap();
    node.client().touch().wait().unwrap();
    let client = node.client().client().clone();
    let (send_result, results) = mpsc::channel();
    let closed = GATE.write().unwrap();
    for number in 0..10 {
        let call = client.backup(dir.path().join(number.to_string()));
        let send_result = send_result.clone();
        thread::spawn(move || send_result.send(call.wait()));
    }
    let next_result = || results.recv_timeout(Duration::from_secs(60)).expect("a result");
    // No backup can finish yet, so the node must have turned down all but two.
    for _ in 0..8 {
        let error = next_result().unwrap_err().to_string();
        assert!(error.contains("other backups are in progress"), "{error}");
    }
    drop(closed);
    assert_eq!([next_result(), next_result()], [Ok(()), Ok(())]);
    let files = || fs::read_dir(data.join("snapshots")).unwrap().count();
    wait_for("nothing is left", || (files() == 0).then_some(()));
    client.backup(dir.path().join("last")).wait().unwrap();
}

#[test]
fn clients_of_an_old_cluster_get_no_answers_of_others() {
    let mut cluster = Cluster::new(1, None);
    let old = cluster.client();
    assert_eq!(old.count().wait(), Ok(0));
    // The backup is taken before the client opens its session.
    let backup = cluster.directory(9);
    old.client().backup(&backup).wait().unwrap();
    assert_eq!(old.draw("old").wait(), Ok(1));
    cluster.halt(1);
    let restored = Node::<Tickets>::open(cluster.directory(2));
    let _restored = restored.member(1, [(1, cluster.addresses[&1].clone())]).start().unwrap();
    let new = cluster.client();
    new.client().bootstrap(Bootstrap::default().from_backup(&backup)).wait().unwrap();
    for number in 1..=3 {
        assert_eq!(new.draw("new").wait(), Ok(number));
    }
    // Its session is unknown here, whatever numbers the sessions of the new cluster have.
    // Several calls are in flight when it learns that.
    let calls: Vec<_> = (0..50).map(|_| old.draw("old")).collect();
    // Calls that were first sent to the old cluster may have run there.
    let is_expired = |result: &Result<u64, CallError>| *result == Err(CallError::Expired);
    let results = calls.iter().map(Call::wait).skip_while(is_expired);
    let mut tickets: Vec<u64> = results.map(Result::unwrap).collect();
    tickets.push(old.draw("old").wait().unwrap());
    // Every other call runs exactly once.
    let latest = new.count().wait().unwrap();
    assert_eq!(tickets, (4..=latest).collect::<Vec<_>>());
}

#[test]
fn no_bytes_in_a_data_directory_cause_a_panic() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::<Tickets>::open(dir.path())
        .member(1, [(1, free_address())])
        .bootstrap()
        .start()
        .unwrap();
    node.client().draw("a").wait().unwrap();
    node.stop().unwrap();
    let entries = fs::read_dir(dir.path()).unwrap();
    let entries = entries.chain(fs::read_dir(dir.path().join("log")).unwrap());
    let mut refusals = 0;
    for path in entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let good = fs::read(&path).unwrap();
        // The WAL is preallocated with zeros.
        let used = good.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        for at in 0..used.min(300) {
            let changed = [&good[..at], &[!good[at]], &good[at + 1..used]].concat();
            for bad in [&changed, &good[..at]] {
                fs::write(&path, bad).unwrap();
                if let Err(error) = inspect::<Tickets>(dir.path()) {
                    assert_eq!(error.kind(), ErrorKind::Corrupt, "{path:?}, byte {at}: {error}");
                    refusals += 1;
                }
            }
        }
        fs::write(&path, good).unwrap();
    }
    assert!(refusals > 100, "{refusals}");
    inspect::<Tickets>(dir.path()).unwrap();
}

#[test]
fn a_file_that_is_corrupt_or_no_backup_is_refused() {
    let old = Cluster::new(1, None);
    old.client().draw("a").wait().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    old.nodes[&1].backup(&path).unwrap();
    let good = fs::read(&path).unwrap();
    let new = Cluster::prepare(1, None);
    let node = new.waiting(1).start().unwrap();
    let error = |content: &[u8]| {
        fs::write(&path, content).unwrap();
        restore(&node, &path).unwrap_err().to_string()
    };
    for offset in 0..good.len() {
        let mut bad = good.clone();
        bad[offset] ^= 1;
        let error = error(&bad);
        let expected = match offset {
            21 => "has format version 0",
            0..23 => "is not a backup",
            _ => "is corrupt or incomplete",
        };
        assert!(error.contains(expected), "byte {offset}: {error}");
    }
    for length in 0..good.len() {
        let error = error(&good[..length]);
        // A first line of 23 bytes, and a checksum.
        let expected = if length < 27 { "is not a backup" } else { "is corrupt or incomplete" };
        assert!(error.contains(expected), "{length} bytes: {error}");
    }
    fs::write(&path, &good).unwrap();
    restore(&node, &path).unwrap();
    assert_eq!(node.client().draw("b").wait(), Ok(2));
}

#[test]
fn a_learner_stays_one_until_it_is_promoted() {
    let mut cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    let address = free_address();
    cluster.addresses.insert(2, address.clone());
    let node = cluster.waiting(2).start().unwrap();
    cluster.nodes.insert(2, node);
    tickets.client().add_learner(2, &address).wait().unwrap();
    assert_eq!(tickets.draw("a").wait(), Ok(2));
    wait_for("the learner has all tickets", || {
        cluster.nodes[&2].read_stale(|tickets| tickets.latest == 2).unwrap().then_some(())
    });
    // The cluster can do without node 2.
    cluster.halt(2);
    assert_eq!(tickets.draw("a").wait(), Ok(3));
    cluster.start(2);
    assert_eq!(cluster.nodes[&1].status().voters(), [1].map(NodeID));
    tickets.client().add_node(2, &address).wait().unwrap();
    assert_eq!(cluster.nodes[&1].status().voters(), [1, 2].map(NodeID));
    tickets.client().add_learner(1, cluster.addresses[&1].clone()).wait().unwrap();
    wait_for("node 1 does not vote any more", || {
        (cluster.nodes[&2].status().voters() == [2].map(NodeID)).then_some(())
    });
    tickets.client().remove_node(1).wait().unwrap();
    assert_eq!(tickets.draw("a").wait(), Ok(4));
}

/// At the start of the log, node 1 is the only member. So a new node must follow a leader even if
/// its own part of the log does not list that leader as a member.
fn all_nodes_are_replaced(network: Option<MemoryNetwork>) {
    let mut cluster = Cluster::new(1, network);
    let tickets = cluster.client();
    // More entries than fit in one message.
    for _ in 0..200 {
        tickets.draw("a").wait().unwrap();
    }
    for new in 2..=4 {
        let tickets = cluster.client();
        let address = free_address();
        cluster.addresses = BTreeMap::from([(new, address.clone())]);
        let node = cluster.waiting(new).start().unwrap();
        cluster.nodes.insert(new, node);
        let client = tickets.client().with_timeout(Duration::from_secs(20));
        let added = client.add_node(new, address);
        wait_for("the new node catches up", || {
            (cluster.nodes[&new].status().committed > 0).then_some(())
        });
        // After a restart, it has to get the leader's address again.
        cluster.halt(new);
        cluster.start(new);
        added.wait().unwrap();
        client.remove_node(new - 1).wait().unwrap();
        cluster.halt(new - 1);
    }
    assert_eq!(cluster.client().draw("b").wait(), Ok(201));
}

#[test]
fn all_nodes_can_be_replaced() {
    all_nodes_are_replaced(None);
}

#[test]
fn all_nodes_can_be_replaced_when_they_use_a_transport() {
    all_nodes_are_replaced(Some(MemoryNetwork::default()));
}

#[test]
fn a_node_can_move_to_another_address() {
    let mut cluster = Cluster::new(3, None);
    let tickets = cluster.client();
    tickets.draw("a").wait().unwrap();
    let leader = cluster.leader();
    let moved = leader % 3 + 1;
    cluster.halt(moved);
    let address = free_address();
    cluster.addresses.insert(moved, address.clone());
    cluster.start(moved);
    tickets.client().add_node(moved, &address).wait().unwrap();
    // The quorum now depends on the node that moved.
    cluster.halt(6 - leader - moved);
    assert_eq!(tickets.draw("b").wait(), Ok(2));
    let client = TicketsClient::connect([address.clone()]);
    assert_eq!(client.draw("c").wait(), Ok(3));
    let status = client.client().status().wait().unwrap();
    assert_eq!(status.best().unwrap().members[&NodeID(moved)].address, address);
}

#[test]
fn a_client_can_ask_for_the_status_without_a_leader() {
    let mut cluster = Cluster::new(3, None);
    cluster.client().draw("a").wait().unwrap();
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    // One address is enough, even if that node is gone later.
    let client = Client::connect([cluster.addresses[&follower].clone()]);
    let status = wait_for("all nodes answer", || {
        let status = client.status().wait().unwrap();
        (status.nodes.len() == 3 && status.leader() == Some(NodeID(leader))).then_some(status)
    });
    assert_eq!(status.best().unwrap().members[&NodeID(leader)].state, MemberState::Leader);
    cluster.halt(follower);
    wait_for("the leader misses the node", || {
        let status = client.status().wait().unwrap();
        let state = status.best()?.members.get(&NodeID(follower))?.state;
        matches!(state, MemberState::Unreachable { .. }).then_some(())
    });
    // Without a quorum, it still answers.
    cluster.halt(leader);
    let last = 6 - leader - follower;
    let client = Client::connect(cluster.addresses.values().cloned());
    let status = wait_for("no node leads", || {
        let status = client.status().wait().unwrap();
        status.leader().is_none().then_some(status)
    });
    assert_eq!(status.nodes.keys().copied().collect::<Vec<_>>(), [NodeID(last)]);
    assert!(status.to_string().contains("no node leads"), "{status}");
}

#[test]
fn adding_a_node_that_does_not_answer_ends_with_the_reason() {
    let mut cluster = Cluster::new(3, None);
    cluster.client().draw("a").wait().unwrap();
    let client = cluster.client().client().with_timeout(Duration::from_secs(3));
    let address = free_address();
    let error = client.add_node(4, &address).wait().unwrap_err().to_string();
    assert!(error.contains(&format!("node 4 cannot be reached at {address}")), "{error}");
    let members = cluster.nodes[&cluster.leader()].status().members;
    assert!(!members.contains_key(&NodeID(4)), "{members:?}");
    // A member that is down is not added again either.
    let leader = cluster.leader();
    let down = leader % 3 + 1;
    cluster.halt(down);
    wait_for("the leader notices", || {
        let state = cluster.nodes[&leader].status().members[&NodeID(down)].state;
        matches!(state, MemberState::Unreachable { .. }).then_some(())
    });
    let client = cluster.client().client().with_timeout(Duration::from_secs(3));
    let error = client.add_node(down, &cluster.addresses[&down]).wait().unwrap_err().to_string();
    assert!(error.contains(&format!("node {down} cannot be reached")), "{error}");
}

/// A state that cannot be written.
struct Unwritable;

impl InMemory for Unwritable {
    fn create() -> Unwritable {
        Unwritable
    }

    fn capture(&self) -> Capture {
        Box::new(|_| panic!("on purpose"))
    }

    fn load(_from: &mut dyn Read) -> io::Result<Unwritable> {
        Ok(Unwritable)
    }
}

#[replicated]
impl Unwritable {
    pub fn work(&mut self) {}
}

#[test]
fn a_state_that_cannot_be_written_does_not_stop_the_node() {
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::<Unwritable>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    let client = node.client();
    client.work().wait().unwrap();
    for _ in 0..5 {
        let error = client.client().backup(directory.path().join("backup")).wait().unwrap_err();
        assert!(error.to_string().contains("the state panicked"), "{error}");
    }
    client.work().wait().unwrap();
}

/// A state that only its second format can hold.
struct OnlyText;

impl InMemory for OnlyText {
    fn create() -> OnlyText {
        OnlyText
    }

    fn capture(&self) -> Capture {
        Box::new(|to| to.write_all(b"bytes"))
    }

    fn capture_as_ron(&self) -> Capture {
        Box::new(|to| to.write_all(b"text"))
    }

    fn load(from: &mut dyn Read) -> io::Result<OnlyText> {
        let is_text = io::read_to_string(from)? == "text";
        is_text.then_some(OnlyText).ok_or(io::Error::other("this is no text"))
    }
}

#[replicated]
impl OnlyText {
    pub fn work(&mut self) {}
}

#[test]
fn a_backup_that_needs_the_second_format_can_be_restored() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let open =
        |name| Node::<OnlyText>::open(directory.path().join(name)).member(1, [(1, free_address())]);
    let old = open("old").bootstrap().start().unwrap();
    old.client().work().wait().unwrap();
    old.backup(&backup).unwrap();
    let new = open("new").start().unwrap();
    restore(&new, &backup).unwrap();
    new.client().work().wait().unwrap();
}

/// Remembers how many microseconds after 1970 it was restored.
struct RestoredAt(u64);

impl InMemory for RestoredAt {
    fn create() -> RestoredAt {
        RestoredAt(0)
    }

    fn restored(&mut self) {
        self.0 = now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros() as u64;
    }

    fn capture(&self) -> Capture {
        let bytes = self.0.to_le_bytes();
        Box::new(move |to| to.write_all(&bytes))
    }

    fn load(from: &mut dyn Read) -> io::Result<RestoredAt> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        Ok(RestoredAt(u64::from_le_bytes(bytes)))
    }
}

#[replicated]
impl RestoredAt {
    pub fn take(&mut self) -> u64 {
        std::mem::take(&mut self.0)
    }
}

#[test]
fn every_node_sees_the_same_time_when_it_restores_a_backup() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let open = |name| {
        Node::<RestoredAt>::open(directory.path().join(name)).member(1, [(1, free_address())])
    };
    let old = open("old").bootstrap().start().unwrap();
    old.client().take().wait().unwrap();
    old.backup(&backup).unwrap();
    let [one, other] = ["one", "other"].map(|name| {
        let new = open(name).start().unwrap();
        restore(&new, &backup).unwrap();
        new.client().take().wait().unwrap()
    });
    assert!(one > 0);
    assert_eq!(one, other);
}

/// One large text, which each call replaces.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Page {
    text: String,
}

#[replicated]
impl Page {
    pub fn wait_for_text(&self, text: &str) -> Poll<()> {
        if self.text == text { Poll::Ready(()) } else { Poll::Pending }
    }

    // An argument may share its name with a variable in the generated code.
    pub fn set(&mut self, reply: &str) {
        self.text = reply.to_string();
    }

    pub fn fail(&mut self) {
        self.text = "half".into();
        panic!("on purpose");
    }
}

#[test]
fn a_method_that_panics_does_not_count_as_not_done() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Page>::open(directory.path())
        .member(1, [(1, free_address())])
        .bootstrap()
        .start()
        .unwrap();
    let page = node.client();
    assert_eq!(page.fail().wait(), Err(CallError::Panicked));
    assert!(node.read_stale(|page| page.text == "half").unwrap());
    assert_eq!(page.set("whole").wait(), Ok(()));
}

#[test]
fn a_call_that_is_too_large_is_not_sent() {
    // There is no such node.
    let page = PageClient::connect(["127.0.0.1:1"]);
    let Err(CallError::Invalid(reason)) = page.set(&"x".repeat(5 << 20)).wait() else { panic!() };
    assert!(reason.contains("the limit is 4 MB: use several calls"), "{reason}");
}

/// The handshake of a client: its oldest and its newest protocol version, and its variant.
const CLIENT_HELLO: &[u8] = b"\x01\x01\xa6Client";

fn read_until(stream: &mut TcpStream, text: &str) {
    let mut replies = Vec::new();
    wait_for(text, || {
        let mut buffer = [0; 1000];
        let length = stream.read(&mut buffer).unwrap();
        assert!(length > 0, "the connection was closed before {text:?}");
        replies.extend(&buffer[..length]);
        String::from_utf8_lossy(&replies).contains(text).then_some(())
    });
}

#[test]
fn a_node_refuses_a_call_that_is_too_large() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Page>::open(directory.path())
        .member(1, [(1, free_address())])
        .bootstrap()
        .start()
        .unwrap();
    node.client().set("small").wait().unwrap();
    let mut stream = TcpStream::connect(node.address()).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    let arguments = &vec![0; 5 << 20];
    let call = SessionCall { session: 1, number: 1, answered: 1, method: "set", arguments };
    send_frame(&mut stream, 3, &postcard::to_stdvec(&Command::Call(call)).unwrap());
    read_until(&mut stream, "the limit is 4 MB");
    assert!(node.read_stale(|page| page.text == "small").unwrap());
}

#[test]
fn a_node_refuses_a_key_that_the_client_has_not_checked() {
    let cluster = Cluster::new(1, None);
    cluster.client().draw("a").wait().unwrap();
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    let key = IdempotencyKey { text: "", ttl: 1, arguments: 1, must_be_known: false };
    let arguments = &arguments(&("b",));
    let call = SessionCall { session: 1, number: 1, answered: 1, method: "draw", arguments };
    send_frame(&mut stream, 3, &postcard::to_stdvec(&Command::KeyedCall { key, call }).unwrap());
    read_until(&mut stream, "the key is empty");
}

#[test]
fn a_peer_of_another_protocol_version_is_refused_and_told_the_version() {
    keep_warnings();
    let cluster = Cluster::new(1, None);
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    // What follows the versions need not make sense to this node.
    send_frame(&mut stream, 1, &[2, 3, 0xff]);
    assert_eq!(read_frame(&mut stream)[17..], CLIENT_HELLO[..2]);
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the connection is closed");
    wait_for("a warning", || warning_with("protocol versions 2 to 3, but"));
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
}

#[test]
fn a_corrupt_frame_closes_its_connection_with_a_warning() {
    keep_warnings();
    let cluster = Cluster::new(1, None);
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    let mut hello = Vec::new();
    send_frame(&mut hello, 1, CLIENT_HELLO);
    // The newest version becomes 3, which the node would accept.
    hello[22] ^= 2;
    stream.write_all(&hello).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0, "the connection is closed");
    wait_for("a warning", || warning_with("a wrong checksum, so check the network"));
    assert_eq!(cluster.client().draw("a").wait(), Ok(1));
}

#[test]
fn a_client_says_that_a_node_has_another_protocol_version() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::connect([listener.local_addr().unwrap().to_string()]);
    let status = client.status();
    let (mut stream, _) = listener.accept().unwrap();
    send_frame(&mut stream, 1, &[7, 8]);
    let status = status.wait().unwrap().to_string();
    assert!(status.contains("protocol versions 7 to 8, but"), "{status}");
}

/// Two impostors greet the client like the leader, and then say nothing. Only a scout would ask them
/// for the status.
#[test]
fn a_client_whose_leader_is_silent_sends_a_scout_to_another_member() {
    const STATUS: u8 = 8;
    let cluster = Cluster::new(1, None);
    cluster.client().draw("a").wait().unwrap();
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    let hello = read_frame(&mut stream).split_off(17);
    drop(cluster);

    let impostors = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = impostors.each_ref().map(|it| it.local_addr().unwrap().to_string());
    let _call = TicketsClient::connect(addresses).draw("b");
    let mut streams = Vec::new();
    wait_for("a request for the status", || {
        for impostor in &impostors {
            impostor.set_nonblocking(true).unwrap();
            if let Ok((mut stream, _)) = impostor.accept() {
                let mut handshake = Vec::new();
                send_frame(&mut handshake, 1, &hello);
                // The client may have given up on this connection already.
                let _ = stream.write_all(&handshake);
                stream.set_nonblocking(true).unwrap();
                streams.push(stream);
            }
        }
        // The first request follows the client's handshake, and its kind follows its length.
        let kind_at = HEADER + CLIENT_HELLO.len() + 4;
        let mut start = vec![0; kind_at + 1];
        let is_scout =
            |stream: &TcpStream| stream.peek(&mut start).is_ok() && start[kind_at] == STATUS;
        streams.iter().any(is_scout).then_some(())
    });
}

/// All files below a directory, with their contents.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn a_data_directory_of_another_format_version_is_refused_and_unchanged() {
    let mut cluster = Cluster::new(1, None);
    cluster.client().draw("a").wait().unwrap();
    cluster.halt(1);
    let path = cluster.directory(1).join("node");
    let metadata = fs::read(&path).unwrap();
    let without_title = metadata.strip_prefix(b"little_raft node 1\n").unwrap();
    for (title, reason) in
        [("", "not a metadata file"), ("little_raft node 2\n", "format version 2")]
    {
        fs::write(&path, [title.as_bytes(), without_title].concat()).unwrap();
        let before = files_in(&cluster.directory(1));
        let error = cluster.builder(1).start().err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(files_in(&cluster.directory(1)), before);
    }
}

#[test]
fn a_backup_of_another_format_version_is_refused_and_leaves_nothing() {
    let cluster = Cluster::prepare(1, None);
    let backup = cluster.directory.path().join("backup");
    fs::write(&backup, "little_raft snapshot 12\nand a state of that version").unwrap();
    let error = restore(&Cluster::prepare(1, None).waiting(1).start().unwrap(), &backup)
        .unwrap_err()
        .to_string();
    assert!(error.contains("it has format version 12"), "{error}");
    assert!(!cluster.directory(1).exists());
}

#[test]
fn a_frame_that_is_too_large_is_refused_before_it_has_arrived() {
    let cluster = Cluster::new(1, None);
    cluster.client().draw("a").wait().unwrap();
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    let mut frame = Vec::new();
    send_frame(&mut frame, 3, &vec![0; 5 << 20]);
    stream.write_all(&frame[..100]).unwrap();
    read_until(&mut stream, "the limit is 4 MB");
    // The connection stays usable afterwards, here for an empty query.
    stream.write_all(&frame[100..]).unwrap();
    send_frame(&mut stream, 10, &[]);
    read_until(&mut stream, "the request cannot be read");
}

#[test]
fn an_upload_that_trickles_is_evicted_for_others() {
    let cluster = Cluster::prepare(1, None);
    let node = cluster.builder(1).memory_budget(1 << 20).start().unwrap();
    let mut stream = TcpStream::connect(node.address()).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    let mut frame = Vec::new();
    send_frame(&mut frame, 3, &vec![0; 1 << 20]);
    stream.write_all(&frame[..100]).unwrap();
    // The node pings a client whose upload it has admitted.
    read_frame(&mut stream);
    read_frame(&mut stream);
    let tickets = node.client();
    // With its session open, the client sends the next call at once, so that cannot end as `NotDone`.
    tickets.with_timeout(Duration::from_secs(60)).draw("a").wait().unwrap();
    let call = tickets.with_timeout(Duration::from_millis(300)).draw(&"a".repeat(100_000));
    wait_for("the other upload has its turn", || {
        let _ = stream.write(&[0]);
        call.wait().ok()
    });
}

#[test]
fn requests_to_add_nodes_take_only_a_few_sockets() {
    let cluster = Cluster::new(1, None);
    cluster.client().draw("a").wait().unwrap();
    let client = cluster.client().client().with_timeout(Duration::from_secs(2));
    let calls: Vec<_> = (10..30).map(|id| client.add_node(id, free_address())).collect();
    let errors: Vec<_> = thread::scope(|scope| {
        let waits: Vec<_> = calls.iter().map(|call| scope.spawn(|| call.wait())).collect();
        waits.into_iter().map(|wait| wait.join().unwrap().unwrap_err().to_string()).collect()
    });
    assert!(errors.iter().any(|error| error.contains("many other nodes")), "{errors:?}");
}

#[test]
fn a_reply_does_not_wait_until_the_state_has_nothing_to_do() {
    let cluster = Cluster::new(1, None);
    let node = &cluster.nodes[&1];
    // These functions run in the apply thread. Each holds it up until the test lets it go
    // on.
    let hold = || {
        let (held_sender, is_held) = mpsc::channel();
        let (go_on, may_go_on) = mpsc::channel::<()>();
        node.watch(move |tickets| {
            if tickets.latest == 0 {
                return ControlFlow::Continue(());
            }
            let _ = held_sender.send(());
            // Like a slow method.
            thread::sleep(Duration::from_millis(20));
            let _ = may_go_on.recv();
            ControlFlow::Break(())
        });
        (is_held, go_on)
    };
    let (is_held, go_on) = hold();
    let mut call = cluster.client().draw("a");
    is_held.recv().unwrap();
    let _next_task = hold();
    drop(go_on);
    assert_eq!(await_call(&mut call), Ok(1));
}

#[test]
fn entries_that_wait_for_the_apply_thread_do_not_count_as_applied() {
    let cluster = Cluster::new(1, None);
    let node = &cluster.nodes[&1];
    let client = cluster.client();
    client.draw("a").wait().unwrap();
    let (held_sender, is_held) = mpsc::channel();
    let (go_on, may_go_on) = mpsc::channel::<()>();
    node.watch(move |_| {
        held_sender.send(()).unwrap();
        let _ = may_go_on.recv();
        ControlFlow::Break(())
    });
    is_held.recv().unwrap();
    let status = || client.client().status().wait().unwrap().nodes[&NodeID(1)].clone();
    let before = status();
    let call = client.draw("b");
    let held =
        wait_for("a commit", || Some(status()).filter(|now| now.committed > before.committed));
    assert_eq!(status().applied, before.applied);
    drop(go_on);
    assert_eq!(call.wait(), Ok(2));
    wait_for("it is applied", || (status().applied >= held.committed).then_some(()));
}

/// User code that runs until the node stops listening, and a while longer.
fn outlast_node(address: &str, has_ended: &AtomicBool) {
    wait_for("the node closes its port", || TcpStream::connect(address).err());
    // If `stop` did not wait for this thread, it would return during this sleep.
    thread::sleep(Duration::from_millis(200));
    has_ended.store(true, Ordering::SeqCst);
}

#[test]
fn stop_waits_for_the_apply_thread_and_drops_its_further_tasks() {
    let mut cluster = Cluster::new(1, None);
    let node = cluster.nodes.remove(&1).unwrap();
    let address = node.address().to_string();
    let has_ended = Arc::new(AtomicBool::new(false));
    let flag = has_ended.clone();
    let (begun_sender, has_begun) = mpsc::channel();
    let next_begun_sender = begun_sender.clone();
    node.watch(move |_| {
        begun_sender.send(()).unwrap();
        outlast_node(&address, &flag);
        ControlFlow::Break(())
    });
    has_begun.recv().unwrap();
    node.watch(move |_| {
        next_begun_sender.send(()).unwrap();
        ControlFlow::Break(())
    });
    node.stop().unwrap();
    assert!(has_ended.load(Ordering::SeqCst));
    assert_eq!(has_begun.try_recv(), Err(mpsc::TryRecvError::Disconnected));
}

/// A state whose snapshot is still being written when its node stops.
struct SlowWriter {
    address: String,
}

static WRITER_HAS_BEGUN: AtomicBool = AtomicBool::new(false);
static WRITER_HAS_ENDED: AtomicBool = AtomicBool::new(false);

impl InMemory for SlowWriter {
    fn create() -> SlowWriter {
        SlowWriter { address: String::new() }
    }

    fn capture(&self) -> Capture {
        let address = self.address.clone();
        Box::new(move |_| {
            WRITER_HAS_BEGUN.store(true, Ordering::SeqCst);
            outlast_node(&address, &WRITER_HAS_ENDED);
            Ok(())
        })
    }

    fn load(_: &mut dyn Read) -> io::Result<SlowWriter> {
        Ok(SlowWriter::create())
    }
}

#[replicated]
impl SlowWriter {
    pub fn fill_log(&mut self, address: &str, _bytes: &[u8]) {
        self.address = address.to_string();
    }
}

#[test]
fn stop_waits_for_a_snapshot_that_is_being_written() {
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::<SlowWriter>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    let client = node.client();
    wait_for("a snapshot", || {
        client.fill_log(node.address(), &vec![0; 1 << 20]).wait().unwrap();
        WRITER_HAS_BEGUN.load(Ordering::SeqCst).then_some(())
    });
    node.stop().unwrap();
    assert!(WRITER_HAS_ENDED.load(Ordering::SeqCst));
}

/// The names of the snapshots in the directory of a node.
fn snapshots(directory: &Path) -> BTreeSet<String> {
    let files = fs::read_dir(directory.join("snapshots")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".snapshot")).collect()
}

#[test]
fn a_new_node_gets_the_state_when_the_log_does_not_begin_at_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [free_address(), free_address()];
    let open = |id: u64| {
        let node = Node::<Page>::open(directory.path().join(id.to_string()));
        node.member(id, [(id, addresses[id as usize - 1].clone())])
    };
    let first = open(1).bootstrap().start().unwrap();
    let page = first.client();
    let snapshots = |id: u64| snapshots(&directory.path().join(id.to_string()));
    // When the first snapshot is deleted, the log begins after the second one.
    let mut seen = BTreeSet::new();
    let mut text = String::new();
    while seen.is_subset(&snapshots(1)) {
        text = format!("{}{}", seen.len(), "x".repeat(3_000_000));
        page.set(&text).wait().unwrap();
        seen.extend(snapshots(1));
    }
    let second = open(2).start().unwrap();
    page.client().add_node(2, &addresses[1]).wait().unwrap();
    assert!(!snapshots(2).is_empty());
    wait_for("the new node has the text", || {
        let expected = text.clone();
        second.read_stale(move |page| page.text == expected).unwrap().then_some(())
    });
    // A restart begins with the snapshot.
    second.halt().unwrap();
    let second = open(2).start().unwrap();
    page.set("short").wait().unwrap();
    wait_for("the new node has the next text", || {
        second.read_stale(|page| page.text == "short").unwrap().then_some(())
    });
}

/// Counts how often its large text was asked for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Library {}

static LENT: AtomicUsize = AtomicUsize::new(0);

#[replicated]
impl Library {
    pub fn lend(&self) -> String {
        LENT.fetch_add(1, Ordering::Relaxed);
        "a".repeat(4 << 20)
    }
}

#[test]
fn a_client_that_reads_no_answers_gets_no_more_of_them() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Library>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    let address = node.address().to_string();
    node.client().lend().wait().unwrap();
    // Forwards the node's handshake to the client, and then goes silent.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = LibraryClient::connect([listener.local_addr().unwrap().to_string()]);
    let calls: Vec<_> = (0..100).map(|_| client.lend()).collect();
    let (mut to_client, _) = listener.accept().unwrap();
    let mut to_node = TcpStream::connect(address).unwrap();
    let mut from_client = to_client.try_clone().unwrap();
    let mut from_node = to_node.try_clone().unwrap();
    let passing_on = thread::spawn(move || io::copy(&mut from_client, &mut to_node));
    let mut handshake = [0; 1000];
    let length = from_node.read(&mut handshake).unwrap();
    to_client.write_all(&handshake[..length]).unwrap();
    // The client drops the connection, because nothing arrives.
    let _ = passing_on.join().unwrap();
    // By then, the state has looked at all queries that have reached the node.
    node.read_stale(|_| ()).unwrap();
    let lent = LENT.load(Ordering::Relaxed);
    assert!(
        (2..50).contains(&lent),
        "{lent} answers of 4 MB were written for a client that reads none"
    );
    drop(calls);
}

#[test]
fn a_follower_keeps_only_few_answers_for_a_client_that_reads_none() {
    let cluster = Cluster::new(3, None);
    cluster.client().draw(&"a".repeat(2 << 20)).wait().unwrap();
    let follower = &cluster.nodes[&(cluster.leader() % 3 + 1)];
    wait_for("it knows the leader", || follower.status().leader);
    let [mut slow, mut quick] = [(); 2].map(|()| {
        let mut stream = TcpStream::connect(follower.address()).unwrap();
        stream.set_nodelay(true).unwrap();
        send_frame(&mut stream, 1, CLIENT_HELLO);
        read_frame(&mut stream);
        stream
    });
    let owner_of = |ticket: u64| {
        postcard::to_stdvec(&("owner", arguments(&(ticket,)), Consistency::Leader)).unwrap()
    };
    // They arrive together, so all are admitted before the first reply.
    let mut queries = Vec::new();
    for _ in 0..40 {
        send_frame(&mut queries, 10, &owner_of(1));
    }
    slow.write_all(&queries).unwrap();
    for _ in 0..40 {
        // When these are answered, the earlier replies have reached the follower.
        send_frame(&mut quick, 10, &owner_of(2));
        read_frame(&mut quick);
    }
    let kept = (0..40).filter(|_| read_frame(&mut slow).len() > 1 << 20).count();
    assert!((1..30).contains(&kept), "{kept} answers of 2 MB have waited for the client");
}

/// Gives out large parcels.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Depot {
    given_out: u64,
}

const PARCEL: usize = 1 << 20;

#[replicated]
impl Depot {
    pub fn take(&mut self) -> String {
        self.given_out += 1;
        "a".repeat(PARCEL)
    }

    pub fn throw_away(&mut self, _parcel: &[u8]) {}

    pub fn knock(&mut self) -> u64 {
        self.given_out
    }
}

#[test]
fn commands_with_large_results_wait_for_a_client_that_does_not_read() {
    take_parcels_without_reading(1);
}

#[test]
fn commands_with_large_results_wait_at_a_follower_too() {
    take_parcels_without_reading(2);
}

/// Asks this node for 100 parcels at once. Node 1 leads.
fn take_parcels_without_reading(asked: u64) {
    let cluster = Cluster::prepare(2, None);
    let nodes = [1, 2].map(|id| {
        let node = Node::<Depot>::open(cluster.directory(id))
            .member(id, cluster.addresses.clone())
            .bootstrap();
        node.memory_budget(128 * PARCEL).start().unwrap()
    });
    let depot = nodes[0].client().with_timeout(Duration::from_secs(60));
    depot.knock().wait().unwrap();
    depot.client().transfer_leadership(1).wait().unwrap();
    wait_for("node 2 follows", || nodes[1].status().leader.filter(|id| *id == NodeID(1)));

    let mut stream = TcpStream::connect(&cluster.addresses[&asked]).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    send_frame(&mut stream, 3, &postcard::to_stdvec(&Command::Open).unwrap());
    let session = postcard::from_bytes(&read_result(&mut stream)).unwrap();
    let take = |stream: &mut TcpStream, number| {
        let arguments = &arguments(&());
        let call = SessionCall { session, number, answered: 1, method: "take", arguments };
        send_frame(stream, 3, &postcard::to_stdvec(&Command::Call(call)).unwrap());
    };
    for number in 1..=100 {
        take(&mut stream, number);
    }
    // Each of these calls is a chance for the node to take in more.
    for _ in 0..100 {
        let given_out = depot.knock().wait().unwrap();
        assert!(given_out < 50, "{given_out} results wait for a client that reads none");
    }
    for _ in 1..=100 {
        assert!(read_result(&mut stream).len() > PARCEL);
    }

    // If the client retries, only the latest results are still there. No call runs twice.
    take(&mut stream, 1);
    assert_eq!(read_result(&mut stream).len(), 0);
    take(&mut stream, 90);
    assert!(read_result(&mut stream).len() > PARCEL);
    assert_eq!(depot.knock().wait(), Ok(100));
}

#[test]
fn a_client_cannot_queue_up_the_chunks_of_a_backup() {
    let cluster = Cluster::new(1, None);
    cluster.client().draw(&"a".repeat(2 << 20)).wait().unwrap();
    let mut stream = TcpStream::connect(&cluster.addresses[&1]).unwrap();
    send_frame(&mut stream, 1, CLIENT_HELLO);
    send_frame(&mut stream, 9, &postcard::to_stdvec(&false).unwrap());
    let (name, _size): (String, u64) = postcard::from_bytes(&read_result(&mut stream)).unwrap();
    let mut requests = Vec::new();
    for _ in 0..100 {
        send_frame(&mut requests, 6, &postcard::to_stdvec(&(&name, 0_u64)).unwrap());
    }
    stream.write_all(&requests).unwrap();
    let mut replies = (0..100).map(|_| read_frame(&mut stream));
    assert!(replies.any(|reply| reply.ends_with(b"fetch one chunk at a time")));
}

/// Reads the result from the next reply, whose request must have succeeded.
fn read_result(from: &mut TcpStream) -> Vec<u8> {
    let reply = iter::repeat_with(|| read_frame(from)).find(|frame| frame[0] != 1).unwrap();
    // A reply from the state begins with its log index.
    let (code, result) = Code::read(&reply[if reply[0] == 11 { 25 } else { 17 }..]).unwrap();
    assert_eq!(code, Code::Done);
    result.to_vec()
}

fn read_frame(from: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    from.read_exact(&mut length).unwrap();
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    from.read_exact(&mut frame).unwrap();
    frame
}

#[test]
fn a_backup_is_fetched_where_the_client_reaches_the_node() {
    let directory = tempfile::tempdir().unwrap();
    // Like a container whose port is mapped to a different one outside.
    let outside = free_address();
    let node = Node::<Tickets>::open(directory.path().join("data"))
        .member(1, [(1, free_address())])
        .bootstrap();
    let _node = node.listen(&outside).start().unwrap();
    let tickets = TicketsClient::connect([outside]);
    tickets.draw("a").wait().unwrap();
    tickets.client().backup(directory.path().join("backup")).wait().unwrap();
}

/// Proxies connections to a node. Everything after a client's handshake waits for `gate`.
fn pass_on(listener: &TcpListener, node: &str, gate: &Arc<Mutex<()>>, held: &mpsc::Sender<()>) {
    for from_client in listener.incoming() {
        let mut from_client = from_client.unwrap();
        let mut to_client = from_client.try_clone().unwrap();
        let mut to_node = TcpStream::connect(node).unwrap();
        let mut from_node = to_node.try_clone().unwrap();
        thread::spawn(move || io::copy(&mut from_node, &mut to_client));
        let gate = gate.clone();
        let held = held.clone();
        thread::spawn(move || {
            let mut handshake = [0; 1000];
            let length = from_client.read(&mut handshake)?;
            to_node.write_all(&handshake[..length])?;
            from_client.peek(&mut [0])?;
            let _ = held.send(());
            drop(gate.lock());
            io::copy(&mut from_client, &mut to_node)
        });
    }
}

#[test]
fn a_node_that_does_not_read_or_answer_holds_up_only_its_own_client() {
    const CALLS: u64 = 40;
    const OTHERS: u64 = 50;
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let slow_address = listener.local_addr().unwrap().to_string();
    // Clients that connect again learn the address of the slow connection, and not the other one.
    let builder =
        Node::<Tickets>::open(directory.path()).member(1, [(1, slow_address.clone())]).bootstrap();
    let _node = builder.listen(address.clone()).start().unwrap();
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock().unwrap();
    let (sender, held) = mpsc::channel();
    thread::spawn({
        let address = address.clone();
        let gate = gate.clone();
        move || pass_on(&listener, &address, &gate, &sender)
    });

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let unanswered = TicketsClient::connect([silent.local_addr().unwrap().to_string()]);
    let unanswered = unanswered.draw("nobody");
    let slow = TicketsClient::connect([slow_address]).with_timeout(Duration::from_secs(60));
    // More than the socket buffers can hold.
    let calling = thread::spawn(move || {
        let owner = "a".repeat(1 << 20);
        let calls: Vec<_> = (0..CALLS).map(|_| slow.draw(&owner)).collect();
        calls.iter().map(|call| call.wait().unwrap()).collect::<Vec<_>>()
    });
    held.recv().unwrap();
    let others: Vec<_> = (0..OTHERS).map(|_| TicketsClient::connect([address.clone()])).collect();
    for _ in 0..10 {
        let calls: Vec<_> = others.iter().map(|other| other.draw("b")).collect();
        for call in calls {
            call.wait().unwrap();
        }
    }
    assert_eq!(others[0].count().wait(), Ok(10 * OTHERS), "the slow calls are not done yet");
    drop(closed);
    let first = 10 * OTHERS + 1;
    assert_eq!(calling.join().unwrap(), (first..first + CALLS).collect::<Vec<_>>());
    drop(unanswered);
}

/// A buggy waker.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("this program has a mistake");
    }
}

#[test]
fn a_waker_that_panics_harms_no_other_call() {
    let cluster = Cluster::new(1, None);
    let tickets = cluster.client();
    let mut owner = tickets.wait_for_owner(1);
    let waker = Waker::from(Arc::new(PanickingWaker));
    assert!(pin!(&mut owner).poll(&mut Context::from_waker(&waker)).is_pending());
    tickets.draw("Ann").wait().unwrap();
    assert_eq!(owner.wait().unwrap(), "Ann");
    let (sender, result) = mpsc::channel();
    let other = cluster.client();
    thread::spawn(move || sender.send(other.draw("Bob").wait()));
    assert_eq!(result.recv_timeout(Duration::from_secs(60)), Ok(Ok(2)));
}

#[cfg(target_os = "linux")]
#[test]
fn an_address_that_does_not_answer_holds_up_only_its_own_client() {
    const LONG: Duration = Duration::from_secs(60);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    let address = listener.local_addr().unwrap();
    // Once the listener's backlog is full, the kernel stops answering.
    let queue = iter::from_fn(|| TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok());
    let _queue: Vec<_> = queue.collect();
    let connect = || TicketsClient::connect([address.to_string()]).with_timeout(LONG);
    let mut unanswered: Vec<_> = (0..50).map(|_| connect().draw("Ann")).collect();
    let cluster = Cluster::new(1, None);
    assert_eq!(cluster.client().draw("Bob").wait(), Ok(1));
    let first = pin!(&mut unanswered[0]).poll(&mut Context::from_waker(Waker::noop()));
    assert!(first.is_pending());
}

#[test]
fn a_node_with_a_transport_serves_its_own_process_without_a_port() {
    let cluster = Cluster::prepare(3, None);
    let network = MemoryNetwork::default();
    let nodes = [1, 2, 3].map(|id| {
        let node = Node::<Tickets>::open(cluster.directory(id)).bootstrap();
        node.member(id, cluster.addresses.clone()).transport(network.transport(id)).start().unwrap()
    });
    for (node, ticket) in nodes.iter().zip(1..) {
        // This is more than a pipe holds, in both directions.
        let owner = "a".repeat(1 << 20);
        let tickets = node.client().with_timeout(Duration::from_secs(60));
        assert_eq!(tickets.draw(&owner).wait(), Ok(ticket));
        assert_eq!(tickets.owner(ticket).wait(), Ok(Some(owner)));
        wait_for("all are ready", || {
            tickets.client().status().wait().unwrap().is_ready().then_some(())
        });
        assert!(TcpStream::connect(node.address()).is_err());
    }
    let tickets = nodes[0].client().with_timeout(Duration::from_millis(50));
    nodes[0].stop().unwrap();
    assert!(matches!(tickets.draw("b").wait(), Err(CallError::NotDone(_))));
}

#[test]
fn a_client_that_reaches_only_a_follower_gets_the_status_of_all_and_a_complete_backup() {
    let mut cluster = Cluster::prepare(3, Some(MemoryNetwork::default()));
    // As behind NAT, nothing answers clients at the addresses that the members have.
    for id in 1..=3 {
        cluster.nodes.insert(id, cluster.builder(id).listen("127.0.0.1:0").start().unwrap());
    }
    let tickets = TicketsClient::connect([cluster.nodes[&2].address()]);
    tickets.client().transfer_leadership(1).wait().unwrap();
    assert_eq!(tickets.draw("a").wait(), Ok(1));
    let status = || tickets.client().status().wait().unwrap();
    let ready = wait_for("all are ready", || Some(status()).filter(|status| status.is_ready()));
    assert_eq!((ready.nodes.len(), ready.failed.len()), (3, 0));
    let backup = cluster.directory.path().join("backup");
    tickets.client().backup(&backup).wait().unwrap();
    assert!(inspect::<Tickets>(&backup).is_ok());
}

#[test]
fn the_status_ignores_another_cluster_at_the_address_of_a_member() {
    let mut cluster = Cluster::new(3, None);
    cluster.leader();
    cluster.halt(3);
    let address = &cluster.addresses[&3];
    let stranger = Node::<Tickets>::open(cluster.directory(7)).member(7, [(7, address.clone())]);
    let _stranger = stranger.cluster("staging").bootstrap().start().unwrap();
    let client = Client::connect([&cluster.addresses[&1]]);
    wait_for("the members", || client.status().wait().ok().filter(|it| it.nodes.len() > 1));
    // By now, the client has that address in its own list.
    let status = client.status().wait().unwrap();
    assert_eq!(status.nodes.len(), 2, "{status}");
}

#[test]
fn a_client_does_not_follow_a_members_address_into_a_cluster_with_the_same_name() {
    let mut cluster = Cluster::new(2, None);
    let tickets = TicketsClient::connect([&cluster.addresses[&1]]);
    assert_eq!(tickets.draw("ours").wait(), Ok(1));
    let nightly = Client::connect(cluster.addresses.values());
    nightly.backup(cluster.directory(8)).wait().unwrap();
    cluster.halt(2);
    let address = &cluster.addresses[&2];
    let stranger = Node::<Tickets>::open(cluster.directory(7)).member(7, [(7, address.clone())]);
    let stranger = stranger.bootstrap().start().unwrap();
    wait_for("the other cluster", || stranger.status().health().ok());

    let status = tickets.client().status().wait().unwrap();
    assert!(status.failed[address].contains("another cluster"), "{status}");
    // A new client cannot tell which of the two is meant.
    let error = Client::connect([&cluster.addresses[&1]]).status().wait().unwrap_err();
    assert!(error.to_string().contains("different clusters"), "{error}");
    cluster.halt(1);
    assert!(nightly.backup(cluster.directory(8)).wait().is_err());
    let stale = tickets.with_consistency(Consistency::Stale);
    assert!(stale.with_timeout(Duration::from_secs(1)).count().wait().is_err());
    assert!(tickets.with_timeout(Duration::from_secs(2)).count().wait().is_err());
}

/// A slow connection: after the first chunk of a snapshot, the next one only trickles.
struct SlowConnection<T> {
    transport: T,
    parts: Arc<AtomicUsize>,
    is_slow: Arc<AtomicBool>,
    stalled: BTreeMap<ConnectionID, Vec<Vec<u8>>>,
}

impl<T: Transport> Transport for SlowConnection<T> {
    fn start(&mut self, arrivals: Arrivals) {
        self.transport.start(arrivals);
    }

    fn connect(&mut self, connection: ConnectionID, node: NodeID, address: &str) {
        self.transport.connect(connection, node, address);
    }

    fn send(&mut self, connection: ConnectionID, bytes: Vec<u8>) {
        let is_slow = self.is_slow.load(Ordering::Relaxed);
        // The calls in this test are larger than any chunk.
        let is_chunk = (900_000..2_000_000).contains(&bytes.len());
        if is_chunk && self.parts.fetch_add(1, Ordering::Relaxed) > 0 && is_slow {
            self.stalled.entry(connection).or_default();
        }
        let Some(stalled) = self.stalled.get_mut(&connection) else {
            return self.transport.send(connection, bytes);
        };
        // A byte now and then shows that the connection is alive.
        stalled.push(bytes);
        if is_slow {
            return self.transport.send(connection, vec![stalled[0].remove(0)]);
        }
        for bytes in self.stalled.remove(&connection).unwrap() {
            self.transport.send(connection, bytes);
        }
    }

    fn close(&mut self, connection: ConnectionID) {
        self.transport.close(connection);
    }
}

#[test]
fn a_slow_node_gets_its_snapshot_although_newer_ones_are_due() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [free_address(), free_address()];
    let network = MemoryNetwork::default();
    let open = |id: u64| {
        let node = Node::<Page>::open(directory.path().join(id.to_string()));
        let node = node.member(id, [(id, addresses[id as usize - 1].clone())]);
        // The leader announces a snapshot again after 100 heartbeats.
        let election = (Duration::from_millis(100), Duration::from_millis(200));
        node.timeouts(Duration::from_millis(10), election)
    };
    let parts = Arc::new(AtomicUsize::new(0));
    let is_slow = Arc::new(AtomicBool::new(true));
    let transport = SlowConnection {
        transport: network.transport(1),
        parts: parts.clone(),
        is_slow: is_slow.clone(),
        stalled: BTreeMap::new(),
    };
    let first = open(1).bootstrap().transport(transport).start().unwrap();
    let page = first.client();
    // The snapshot takes three chunks.
    let text = "x".repeat(3_000_000);
    let of_node = |id: u64| snapshots(&directory.path().join(id.to_string()));
    let write_snapshot = || {
        let before = of_node(1);
        wait_for("a newer snapshot", || {
            page.set(&text).wait().unwrap();
            of_node(1).difference(&before).next().cloned()
        })
    };
    // When the first snapshot is deleted, the log begins after the second one.
    let oldest = write_snapshot();
    while of_node(1).contains(&oldest) {
        write_snapshot();
    }
    let second = open(2).transport(network.transport(2)).start().unwrap();
    let added = page.client().add_node(2, &addresses[1]);
    wait_for("the first part", || (parts.load(Ordering::Relaxed) > 0).then_some(()));
    let before = of_node(1);
    // That is more than three intervals between snapshots, of up to 24 MB each.
    for _ in 0..25 {
        page.set(&text).wait().unwrap();
    }
    is_slow.store(false, Ordering::Relaxed);
    let fetched = wait_for("a snapshot on the new node", || of_node(2).pop_first());
    assert!(before.contains(&fetched), "it has begun again with {fetched}");
    added.wait().unwrap();
    wait_for("the text on the new node", || {
        let expected = text.clone();
        second.read_stale(move |page| page.text == expected).unwrap().then_some(())
    });
    // The node caught up, so the leader no longer keeps anything for it.
    let is_deleted = (0..6).any(|_| {
        write_snapshot();
        !of_node(1).contains(&fetched)
    });
    assert!(is_deleted);
}

#[test]
fn a_node_can_be_added_while_the_log_grows_fast() {
    let cluster = Cluster::prepare(2, None);
    let open = |id: u64| {
        let node = Node::<Depot>::open(cluster.directory(id));
        node.member(id, [(id, cluster.addresses[&id].clone())])
    };
    let first = open(1).bootstrap().start().unwrap();
    let _second = open(2).start().unwrap();
    let depot = first.client().with_timeout(Duration::from_secs(60));
    let parcel = vec![7; 3 * PARCEL];
    for _ in 0..10 {
        depot.throw_away(&parcel).wait().unwrap();
    }
    let adding = depot.client().add_learner(2, &cluster.addresses[&2]);
    let adding = thread::spawn(move || adding.wait());
    let mut calls = 0;
    while !adding.is_finished() {
        depot.throw_away(&parcel).wait().unwrap();
        calls += 1;
    }
    assert_eq!(adding.join().unwrap(), Ok(()));
    assert!(calls < 100, "it has waited for {calls} calls");
}

#[test]
fn a_log_that_grows_fast_is_compacted_soon() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Depot>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    let depot = node.client().with_timeout(Duration::from_secs(60));
    let parcel = vec![7; PARCEL];
    let mut written = BTreeSet::new();
    // A snapshot is due after 24 MB at the latest. Each needs a comparison of the results before
    // the next can begin.
    for _ in 0..150 {
        depot.throw_away(&parcel).wait().unwrap();
        written.extend(snapshots(directory.path()));
    }
    assert!(written.len() >= 4, "{written:?}");
}
