//! A call with a key runs only once, even if another client retries it.

use crate::support::{Cluster, wait_for};
use little_raft_node::{CallError, Connect, Node, replicated};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::Duration;
use test_support::free_address;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Counts the calls that were executed.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bookings {
    count: u32,
}

#[replicated]
impl Bookings {
    pub fn hold(&mut self, _seat: u32) -> u32 {
        self.count += 1;
        self.count
    }

    pub fn route(&mut self, _stops: Vec<char>) -> u32 {
        self.count += 1;
        self.count
    }

    pub fn hold_all(&mut self, _seats: HashMap<u32, String>) -> u32 {
        self.count += 1;
        self.count
    }
}

#[test]
fn another_client_gets_the_first_result_after_a_crash() {
    let mut cluster = Cluster::new(3, None);
    assert_eq!(cluster.client().with_key("order 7", DAY).draw("a").wait(), Ok(1));
    cluster.halt(cluster.leader());
    let tickets = cluster.client();
    let again = tickets.with_key("order 7", DAY);
    assert_eq!(again.draw("a").wait(), Ok(1));
    // A read ignores the key, even one that would be invalid for a write.
    assert_eq!(tickets.with_key("", DAY).count().wait(), Ok(1));
    let Err(CallError::Invalid(reason)) = again.draw("b").wait() else { panic!() };
    assert!(reason.contains("with different arguments"), "{reason}");
    assert_eq!(tickets.draw("b").wait(), Ok(2), "the first client has no key");
}

#[test]
fn new_keys_are_refused_while_the_known_ones_take_too_much() {
    let directory = tempfile::tempdir().unwrap();
    let address = free_address();
    let node = Node::<Bookings>::open(directory.path())
        .member(1, [(1, address)])
        .bootstrap()
        .idempotency_cache(2_000);
    let node = node.start().unwrap();
    let bookings = node.client();
    let mut results = Vec::new();
    let reason = loop {
        let key = format!("order {}", results.len());
        assert!(results.len() < 10, "there is no limit");
        match bookings.with_key(key, DAY).hold(5).wait() {
            Ok(result) => results.push(result),
            Err(error) => break error.to_string(),
        }
    };
    assert!(reason.contains("a larger --idempotency-cache"), "{reason}");
    assert!(results.len() > 1, "there is no capacity for two keys");
    for (number, result) in results.iter().enumerate() {
        let again = node.client().with_key(format!("order {number}"), DAY).hold(5);
        assert_eq!(again.wait(), Ok(*result));
    }
    assert_eq!(bookings.hold(5).wait(), Ok(results.len() as u32 + 1));
}

/// A program whose results have the given extra fields, left empty.
macro_rules! shop {
    ($version:ident $(, $field:ident)*) => {
        mod $version {
            use super::*;

            #[derive(Serialize, Deserialize)]
            pub struct Line {
                number: u32,
                $(#[serde(default)] $field: String,)*
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Shop {
                pub orders: u32,
            }

            #[replicated]
            impl Shop {
                pub fn order(&mut self) -> Vec<Line> {
                    self.orders += 1;
                    (0..100).map(|number| Line { number, $($field: String::new(),)* }).collect()
                }
            }
        }
    };
}

shop!(old);
shop!(new, remark_of_the_customer);

#[test]
fn programs_whose_results_differ_in_size_refuse_the_same_keys() {
    let cluster = Cluster::prepare(2, None);
    let addresses = || cluster.addresses.clone();
    let old = Node::<old::Shop>::open(cluster.directory(1)).member(1, addresses()).bootstrap();
    let old = old.idempotency_cache(10_000).start().unwrap();
    let new = Node::<new::Shop>::open(cluster.directory(2)).member(2, addresses()).bootstrap();
    let new = new.idempotency_cache(10_000).start().unwrap();
    let order = |number: &u32| old.client().with_key(number.to_string(), DAY).order().wait();
    let done = (0..20).take_while(|number| order(number).is_ok()).count() as u32;
    assert!((2..20).contains(&done), "{done} orders");
    old.client().order().wait().unwrap();
    wait_for("both have done the same", || {
        let orders =
            [old.read_stale(|shop| shop.orders).ok()?, new.read_stale(|shop| shop.orders).ok()?];
        (orders == [done + 1; 2]).then_some(())
    });
}

#[test]
fn the_order_in_a_hash_map_does_not_matter() {
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::<Bookings>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    for _ in 0..10 {
        let seats = (1..20).map(|seat| (seat, "a".to_string())).collect();
        assert_eq!(node.client().with_key("order 7", DAY).hold_all(seats).wait(), Ok(1));
    }
}

#[test]
fn the_order_in_a_list_matters() {
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::<Bookings>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let node = node.start().unwrap();
    let bookings = node.client().with_key("order 7", DAY);
    assert_eq!(bookings.route(vec!['a', 'b']).wait(), Ok(1));
    assert!(matches!(bookings.route(vec!['b', 'a']).wait(), Err(CallError::Invalid(_))));
    assert_eq!(bookings.route(vec!['a', 'b']).wait(), Ok(1));
}

#[test]
fn keys_that_cannot_be_used_are_not_sent() {
    // There is no such node.
    let bookings = BookingsClient::connect(["127.0.0.1:1"]);
    let long_key = "x".repeat(257);
    let errors = [
        ("", DAY, "the key is empty"),
        (long_key.as_str(), DAY, "the key is 257 bytes long, but the limit is 256"),
        ("order 7", 31 * DAY, "the limit is 30 days"),
    ];
    for (key, ttl, expected) in errors {
        let error = bookings.with_key(key, ttl).hold(5).wait().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn without_a_leader_a_call_with_a_key_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let nodes = [1, 2, 3].map(|id| (id, free_address()));
    let node =
        Node::<Bookings>::open(directory.path()).member(1, nodes).bootstrap().start().unwrap();
    let client = node.client().with_timeout(Duration::from_millis(500));
    let error = client.with_key("order 7", DAY).hold(1).wait().unwrap_err().to_string();
    assert!(error.contains("no leader could be reached"), "{error}");
}

#[test]
fn a_call_with_a_key_waits_until_there_is_a_leader_again() {
    let mut cluster = Cluster::new(3, None);
    let client = cluster.client();
    client.draw("Ann").wait().unwrap();
    let leader = cluster.leader();
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        cluster.halt(*id);
    }
    let call = client.with_timeout(Duration::from_secs(30)).with_key("order 7", DAY).draw("Bob");
    let waiting = std::thread::spawn(move || call.wait());
    crate::support::wait_for("the node to see that it is alone", || {
        cluster.nodes[&leader].status().leader.is_none().then_some(())
    });
    cluster.start(others[0]);
    assert_eq!(waiting.join().unwrap(), Ok(2));
}
