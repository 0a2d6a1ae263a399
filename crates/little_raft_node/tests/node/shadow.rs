//! In debug builds, a node notices by itself that a method is not deterministic.

#![cfg(debug_assertions)]

use little_raft_node::{Connect, Error, Node, Service, now, replicated};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::thread;
use std::time::{Duration, SystemTime};
use test_support::free_address;

const PATIENT: Duration = Duration::from_secs(30);

/// Calls a method until the node stops, or often. Returns how the node has ended.
fn run<S: Service<Client: Connect>>(
    is_checked: bool, timeout: Duration, call: impl Fn(&S::Client, u32),
) -> Result<(), Error> {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::<S>::open(directory.path()).member(1, [(1, free_address())]);
    if !is_checked {
        node = node.without_determinism_check();
    }
    let node = node.start().unwrap();
    let client = node.client().with_timeout(timeout);
    for number in 0..200 {
        call(&client, number);
        if !node.is_running() {
            break;
        }
    }
    node.stop()
}

fn error<S: Service<Client: Connect>>(call: impl Fn(&S::Client, u32)) -> String {
    // When the node has stopped, the latest call has no answer.
    run::<S>(true, Duration::from_millis(500), call).expect_err("the node must stop").to_string()
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Tasks {
    names: HashMap<u32, String>,
}

#[replicated]
impl Tasks {
    pub fn add(&mut self, name: &str) {
        let id = self.names.len() as u32;
        self.names.insert(id, name.to_string());
    }

    /// The first one depends on the order of the map.
    pub fn first(&mut self) -> Option<String> {
        self.names.values().next().cloned()
    }

    pub fn all(&mut self) -> Vec<u32> {
        self.names.keys().copied().collect()
    }
}

#[test]
fn the_order_of_a_hash_map_is_noticed() {
    let error = error::<Tasks>(|tasks, number| {
        let _ = tasks.add(&format!("task {number}")).wait();
        if number > 2 {
            let _ = tasks.first().wait();
        }
    });
    assert!(error.contains("`first()` returned (\"task "), "{error}");
    assert!(error.contains("on a copy of the state"), "{error}");
}

#[test]
fn a_result_in_the_order_of_a_hash_map_is_noticed() {
    let error = error::<Tasks>(|tasks, _| {
        let _ = tasks.add("task").wait();
        let _ = tasks.all().wait();
    });
    assert!(error.contains("`all()` returned ("), "{error}");
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Jobs {
    queue: Vec<u32>,
}

#[replicated]
impl Jobs {
    pub fn enqueue(&mut self) {
        let jobs: HashMap<u32, ()> = (0..20).map(|job| (job, ())).collect();
        self.queue = jobs.into_keys().collect();
    }
}

#[test]
fn a_queue_in_the_order_of_a_hash_map_is_noticed() {
    let error = error::<Jobs>(|jobs, _| _ = jobs.enqueue().wait());
    assert!(error.contains("after `enqueue()`, the state is not the same"), "{error}");
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Visits {
    latest: Option<SystemTime>,
}

#[replicated]
impl Visits {
    /// Returns nothing, so only the state shows it.
    pub fn come(&mut self) {
        self.latest = Some(SystemTime::now());
    }

    pub fn come_properly(&mut self) {
        self.latest = Some(now());
    }
}

#[test]
fn the_clock_of_the_machine_is_noticed() {
    let error = error::<Visits>(|visits, _| _ = visits.come().wait());
    assert!(error.contains("after `come()`, the state is not the same"), "{error}");
    run::<Visits>(true, PATIENT, |visits, _| visits.come_properly().wait().unwrap()).unwrap();
    run::<Visits>(false, PATIENT, |visits, _| visits.come().wait().unwrap()).unwrap();
}

/// Gives out the room that became free last, but does not serialize which one that is.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Rooms {
    guests: BTreeMap<u32, String>,
    #[serde(skip)]
    free: Vec<u32>,
}

#[replicated]
impl Rooms {
    pub fn enter(&mut self, guest: &str) -> u32 {
        let room = self.free.pop().unwrap_or(self.guests.len() as u32);
        self.guests.insert(room, guest.to_string());
        room
    }

    pub fn leave(&mut self, room: u32) {
        if self.guests.remove(&room).is_some() {
            self.free.push(room);
        }
    }
}

#[test]
fn a_field_that_is_not_serialized_is_noticed() {
    let error = error::<Rooms>(|rooms, number| {
        let _ = rooms.enter("Ann").wait();
        let _ = rooms.enter("Bob").wait();
        // The copy is serialized and loaded only now and then.
        thread::sleep(Duration::from_millis(2));
        let _ = rooms.leave(number % 2).wait();
    });
    assert!(error.contains("`enter(\"") && error.contains("serialized and loaded"), "{error}");
}

#[test]
fn a_proper_state_goes_on() {
    run::<Tasks>(true, PATIENT, |tasks, number| {
        tasks.add(&format!("task {number}")).wait().unwrap()
    })
    .unwrap();
}

/// A type of the user that panics when it is serialized.
#[derive(Clone, Default, Deserialize)]
pub struct Fragile {
    count: u32,
}

impl Serialize for Fragile {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        assert!(self.count < 3, "this is never serialized");
        to.collect_map([("count", self.count)])
    }
}

#[replicated]
impl Fragile {
    pub fn increase(&mut self) -> u32 {
        self.count += 1;
        self.count
    }
}

#[test]
fn a_state_that_panics_when_it_is_serialized_goes_on() {
    run::<Fragile>(true, PATIENT, |fragile, number| {
        assert_eq!(fragile.increase().wait(), Ok(number + 1));
    })
    .unwrap();
}
