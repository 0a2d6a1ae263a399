//! Idempotency keys.

use crate::calls::Log;
use crate::support::{Cluster, gauge, make_leader, wait_for, wait_for_warning};
use little_raft_methods::{CallError, Replicated, cli, replicated};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn each_call_is_done_once_while_leaders_crash() {
    let cluster = Cluster::new(3);
    let [mut victim, first, second] = cluster.start_all::<Log, 3>();
    for round in 0..3 {
        make_leader(&victim);
        let call_at = |node: &Replicated<Log>, number: usize| {
            node.client().with_key(&format!("{round} {number}"), HOUR).add("line")
        };
        let interrupted = Vec::from_iter((0..20).map(|number| call_at(&victim, number)));
        victim.stop().unwrap();
        for (number, call) in interrupted.into_iter().enumerate() {
            let repeated = call_at(&first, number).wait().unwrap();
            assert_eq!(call_at(&second, number).wait(), Ok(repeated));
            assert_eq!(call.wait().unwrap_or(repeated), repeated);
        }
        drop(victim);
        victim = cluster.start(0);
    }
    assert_eq!(victim.client().count().wait(), Ok(60));
}

#[test]
fn keys_are_in_snapshots_and_backups() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    assert_eq!(node.client().with_key("key", HOUR).add("line").wait(), Ok(1));
    node.handle().snapshot().wait().unwrap();
    node.handle().write_backup(cluster.path("backup")).unwrap();
    drop(node);
    let (_restored, restored) = Cluster::restore::<Log>(&cluster.path("backup"));
    for node in [cluster.start::<Log>(0), restored] {
        assert_eq!(node.client().with_key("key", HOUR).add("line").wait(), Ok(1));
    }
}

#[test]
fn a_key_brings_the_first_result_until_its_time_is_over() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client();
    let brief = log.with_key("key", Duration::from_millis(200));
    assert_eq!(brief.add("line").wait(), Ok(1));
    let next = wait_for("the key to expire", || brief.add("line").wait().ok().filter(|it| *it > 1));
    assert_eq!(next, 2);
}

#[test]
fn a_panic_uses_up_the_key() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client().with_key("key", HOUR);
    for _ in 0..2 {
        assert_eq!(log.add_and_panic("line").wait(), Err(CallError::Panicked));
    }
}

#[test]
fn a_retry_with_another_method_does_not_run() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Log>(0);
    let log = node.client().with_key("key", HOUR);
    assert_eq!(log.add("line").wait(), Ok(1));
    assert_eq!(log.add_and_panic("line").wait(), Err(CallError::KeyInUse));
    assert_eq!(node.client().add("line").wait(), Ok(2));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Orders {
    count: u32,
}

#[replicated]
impl Orders {
    pub fn place(&mut self, _prices: HashMap<u8, u8>, _route: Vec<u32>) -> u32 {
        self.count += 1;
        self.count
    }

    pub fn limit(&mut self, _limit: Limit) {}
}

#[derive(Serialize, Deserialize)]
struct Limit {
    amount: Option<u32>,
}

#[test]
fn a_key_with_other_arguments_is_refused_but_the_order_of_a_map_does_not_matter() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Orders>(0);
    let orders = node.client().with_key("key", HOUR);
    let prices = || (0..50).zip(0..).collect::<HashMap<u8, u8>>();
    for _ in 0..2 {
        assert_eq!(orders.place(prices(), vec![1, 2]).wait(), Ok(1));
    }
    assert_eq!(orders.place(prices(), vec![2, 1]).wait(), Err(CallError::KeyInUse));
    let orders = node.client().with_key("another key", HOUR);
    assert_eq!(orders.limit(Limit { amount: None }).wait(), Ok(()));
    assert_eq!(orders.limit(Limit { amount: Some(0) }).wait(), Err(CallError::KeyInUse));
}

#[test]
fn keys_that_cannot_be_used_are_not_sent() {
    let cluster = Cluster::new(1);
    let log = cluster.start::<Log>(0).client();
    for (key, lifetime) in [("", HOUR), (&"k".repeat(257), HOUR), ("key", Duration::ZERO)] {
        let result = log.with_key(key, lifetime).add("line").wait();
        assert!(matches!(result, Err(CallError::Invalid(_))), "{result:?}");
    }
    assert_eq!(log.with_key("key", Duration::MAX).add("line").wait(), Ok(1));
}

#[test]
fn new_keys_are_refused_at_a_node_without_room_and_all_nodes_agree_on_that() {
    let cluster = Cluster::new(2);
    let small = cluster.start_with::<Log>(0, |store| store.with_max_key_bytes(1)).client();
    let large = cluster.start::<Log>(1).client();
    assert_eq!(small.with_key("first", HOUR).add("line").wait(), Ok(1));
    let refused = small.with_key("second", HOUR).add("line").wait();
    assert!(matches!(refused, Err(CallError::NotDone(_))), "{refused:?}");
    assert_eq!(large.with_key("second", HOUR).add("line").wait(), Ok(2));
    assert_eq!(small.with_key("second", HOUR).add("line").wait(), Ok(2));
    assert_eq!(small.add("line").wait(), Ok(3));
}

#[test]
fn there_is_room_again_when_a_key_has_expired_although_no_call_was_made() {
    let cluster = Cluster::new(1);
    let log = cluster.start_with::<Log>(0, |store| store.with_max_key_bytes(1)).client();
    let lifetime = Duration::from_millis(20);
    log.with_key("first", lifetime).add("line").wait().unwrap();
    // This is the time itself that has to pass, with a margin for the clock's readings.
    thread::sleep(10 * lifetime);
    assert_eq!(log.with_key("second", HOUR).add("line").wait(), Ok(2));
}

#[test]
fn a_node_warns_long_before_its_keys_fill_it_and_an_option_gives_it_more_room() {
    let cluster = Cluster::new(1);
    let run = |options: &[&str], test: fn(Replicated<Log>)| {
        let dir = cluster.path(0).display().to_string();
        let line =
            ["log", "run", "--bootstrap", "--data", &dir, "--address", &cluster.config.seeds[0]];
        let configure = |settings: &mut cli::Settings| settings.max_key_bytes = 3000;
        let code = cli::main_with([&line, options].concat(), configure, move |node| {
            test(node);
            Ok(())
        });
        assert_eq!(code, ExitCode::SUCCESS);
    };
    run(&[], |node| {
        let add = |key: u8| node.client().with_key(&key.to_string(), HOUR).add("line").wait();
        assert!((0..5).all(|key| add(key).is_ok()));
        wait_for_warning(&node, "over half");
        assert_eq!((5..20).find(|key| add(*key).is_err()), Some(10));
        assert_eq!(gauge(&node, "idempotency_keys_free_bytes"), 0);
    });
    run(&["--max-key-bytes", "100000"], |node| {
        assert_eq!(node.client().with_key("new", HOUR).add("line").wait(), Ok(11));
        assert_eq!(gauge(&node, "idempotency_keys"), 11);
    });
}
