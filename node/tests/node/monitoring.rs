//! The Prometheus metrics, and the page that documents them.

use crate::support::{Tickets, wait_for};
use little_raft_node::{Connect, Node, NodeID, replicated};
use metrics_exporter_prometheus::PrometheusBuilder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;
use test_support::free_address;

/// Takes its time for each call.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Slow {
    done: u64,
}

#[replicated]
impl Slow {
    pub fn work(&mut self, _data: Vec<u8>) -> u64 {
        thread::sleep(Duration::from_millis(1));
        self.done += 1;
        self.done
    }
}

#[test]
fn calls_wait_at_the_client_while_the_state_is_busy() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let prometheus = recorder.handle();
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Slow>::open(directory.path()).member(7, [(7, free_address())]).bootstrap();
    let node = node.memory_budget(800_000);
    let node = metrics::with_local_recorder(&recorder, || node.start().unwrap());
    let slow = SlowClient::with(node.client().client().with_timeout(Duration::from_secs(60)));
    let client = thread::spawn(move || {
        let calls: Vec<_> = (0..500).map(|_| slow.work(vec![7; 20_000])).collect();
        calls.into_iter().map(|call| call.wait().unwrap()).collect::<Vec<_>>()
    });
    let mut largest = 0;
    while !client.is_finished() {
        let text = prometheus.render();
        let mut shares = text.lines().filter(|line| line.starts_with("little_raft_budget_used"));
        let backlog = shares.find(|line| line.contains("commands"));
        let bytes = backlog.and_then(|backlog| backlog.split(' ').next_back()?.parse().ok());
        largest = largest.max(bytes.unwrap_or(0));
        thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(client.join().unwrap(), (1..=500).collect::<Vec<_>>());
    assert!((1..130_000).contains(&largest), "{largest} bytes of 10 MB waited in the node");
}

/// Signals that a call started, and then blocks it.
static BUSY: Mutex<Option<(Sender<()>, Receiver<()>)>> = Mutex::new(None);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Busy;

#[replicated]
impl Busy {
    pub fn work(&mut self) {
        let channels = BUSY.lock().unwrap().take();
        if let Some((begun, end)) = channels {
            begun.send(()).unwrap();
            let _ = end.recv();
        }
    }
}

#[test]
fn the_status_needs_no_capacity_for_calls() {
    let (begun, has_begun) = channel();
    let (end, ends) = channel();
    *BUSY.lock().unwrap() = Some((begun, ends));
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Busy>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.memory_budget(1).start().unwrap();
    let call = node.client().work();
    has_begun.recv().unwrap();
    let client = node.client();
    let status = thread::spawn(move || client.client().status().wait());
    wait_for("the status", || status.is_finished().then_some(()));
    assert_eq!(status.join().unwrap().unwrap().leader(), Some(NodeID(1)));
    drop(end);
    call.wait().unwrap();
}

#[test]
fn there_is_capacity_again_when_a_key_has_ended_although_no_call_was_made() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let prometheus = recorder.handle();
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Tickets>::open(directory.path())
        .member(7, [(7, free_address())])
        .bootstrap()
        .idempotency_cache(1);
    let node = metrics::with_local_recorder(&recorder, || node.start().unwrap());
    let draw = |key| node.client().with_key(key, Duration::from_secs(3)).draw("a").wait();
    assert_eq!(draw("order 1"), Ok(1));
    wait_for("the end of the key", || {
        prometheus
            .render()
            .contains("little_raft_idempotency_cache_bytes{cluster=\"little-raft\",node=\"7\"} 0")
            .then_some(())
    });
    assert_eq!(draw("order 2"), Ok(2));
}

#[test]
fn the_page_explains_all_metrics() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let prometheus = recorder.handle();
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Tickets>::open(directory.path()).member(7, [(7, free_address())]).bootstrap();
    let node = metrics::with_local_recorder(&recorder, || node.start().unwrap());
    let tickets = node.client().with_timeout(Duration::from_secs(60));
    for _ in 0..10 {
        tickets.draw("a").wait().unwrap();
    }
    tickets.count().wait().unwrap();
    let text = wait_for("the node says that it leads", || {
        let text = prometheus.render();
        text.contains("little_raft_is_leader{cluster=\"little-raft\",node=\"7\"} 1").then_some(text)
    });
    assert!(
        text.contains("little_raft_reads_total{cluster=\"little-raft\",node=\"7\"} 1"),
        "{text}"
    );
    assert!(
        text.contains("little_raft_first_index{cluster=\"little-raft\",node=\"7\"} 1\n"),
        "{text}"
    );

    let page = include_str!("../../docs/monitoring.md");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
    let mut documented: BTreeSet<&str> = rows.filter_map(|row| row.split('`').next()).collect();
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let reported: BTreeSet<&str> = types.filter_map(|line| line.split(' ').next()).collect();
    // Otherwise its alert would never clear.
    assert!(
        documented.remove("little_raft_certificate_seconds_left"),
        "this node has no certificate"
    );
    assert!(documented.remove("little_raft_peer_sent_bytes_total"), "this node has no peers");
    assert!(documented.remove("little_raft_peer_received_bytes_total"));
    assert_eq!(documented, reported);
}
