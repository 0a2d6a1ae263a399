//! Queries that are slow, or that stop their node, with real threads and a real client.

use crate::support::wait_for;
use little_raft_node::{CallError, Node, OrStop, replicated, yield_to_writes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;
use test_support::free_address;

/// The ticket of the latest slow query that has begun on its view, and of the one that may end.
static RUNNING: AtomicU32 = AtomicU32::new(0);
static RELEASED: AtomicU32 = AtomicU32::new(0);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Counter {
    value: u64,
}

#[replicated]
impl Counter {
    pub fn increase(&mut self) -> u64 {
        self.value += 1;
        self.value
    }

    pub fn slow(&self, ticket: u32) -> u64 {
        yield_to_writes();
        RUNNING.store(ticket, Ordering::SeqCst);
        while RELEASED.load(Ordering::SeqCst) != ticket {
            yield_to_writes();
            thread::sleep(Duration::from_millis(1));
        }
        self.value
    }

    pub fn narrow(&self, number: u64) -> i64 {
        i64::try_from(number).or_stop()
    }
}

#[test]
fn a_slow_query_holds_up_neither_writes_nor_the_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Node::<Counter>::open(dir.path()).member(1, [(1, "127.0.0.1:0")]);
    let node = builder.bootstrap().start().unwrap();
    let counter = node.client();
    let begin = |ticket| {
        let call = counter.slow(ticket);
        wait_for("it has a view", || (RUNNING.load(Ordering::SeqCst) == ticket).then_some(()));
        call
    };
    counter.increase().wait().unwrap();
    let slow = begin(1);
    let write = counter.increase();
    assert_eq!(write.wait(), Ok(2));
    RELEASED.store(1, Ordering::SeqCst);
    assert_eq!(slow.wait(), Ok(1));
    assert!(slow.index().unwrap() < write.index().unwrap());

    let _endless = begin(2);
    let stopped = thread::spawn(move || node.stop());
    wait_for("the node stops", || stopped.is_finished().then_some(()));
}

#[test]
fn a_read_that_stops_its_node_is_not_sent_to_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let addresses: BTreeMap<_, _> = (1..=3).map(|id| (id, free_address())).collect();
    let nodes = [1, 2, 3].map(|id| {
        let builder = Node::<Counter>::open(dir.path().join(id.to_string()));
        builder.member(id, addresses.clone()).bootstrap().start().unwrap()
    });
    let counter = CounterClient::connect(addresses.values().cloned());
    counter.increase().wait().unwrap();
    assert!(matches!(counter.narrow(u64::MAX).wait(), Err(CallError::NotDone(_))));
    let running = || nodes.iter().filter(|node| node.is_running()).count();
    wait_for("its node stops", || (running() < 3).then_some(()));
    assert_eq!(counter.increase().wait(), Ok(2));
    assert_eq!(running(), 2);
}
