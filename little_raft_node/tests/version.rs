//! The version of the rules, which is part of the log.

#![allow(missing_docs, unreachable_pub)]

use little_raft_node::simulation::{
    Ending, Item, NodeState, SessionCall, arguments, read, session,
};
use little_raft_node::{at_version, replicated, version};
use serde::{Deserialize, Serialize};

mod old {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Seats;

    #[replicated]
    impl Seats {
        pub fn hold(&mut self) -> u32 {
            10
        }
    }
}

mod new {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Seats;

    #[replicated(version = 2)]
    impl Seats {
        pub fn hold(&mut self) -> u32 {
            if version() >= 2 { 15 } else { 10 }
        }
    }
}

fn hold<S: little_raft_node::Service>(node: &mut NodeState<S>, number: u64) -> u32 {
    let opened = node.apply(0, &Item::Open).unwrap();
    let session = session(result(&opened)).unwrap();
    let arguments = &arguments(&());
    let call = SessionCall { session, number, answered: 1, method: "hold", arguments };
    let reply = node.apply(0, &Item::Call(call)).unwrap();
    read(result(&reply)).unwrap()
}

/// What a reply says, if the request was done.
fn result(reply: &[u8]) -> &[u8] {
    match Ending::read(reply) {
        Some((Ending::Done, result)) => result,
        other => panic!("it was not done: {other:?}"),
    }
}

#[test]
fn the_rules_change_at_one_place_in_the_log() {
    let mut node = NodeState::<new::Seats>::new();
    node.apply(0, &Item::Enable { abilities: vec!["hold"] }).unwrap();
    assert_eq!(hold(&mut node, 1), 10);
    node.apply(0, &Item::Enable { abilities: vec!["version 2 of the rules"] }).unwrap();
    assert_eq!(hold(&mut node, 2), 15);

    // A node that loads the state goes on with these rules.
    let mut saved = Vec::new();
    node.capture()(&mut saved).unwrap();
    let mut loaded = NodeState::<new::Seats>::load(&mut saved.as_slice()).unwrap();
    assert_eq!(hold(&mut loaded, 3), 15);

    // An older program does not know them.
    let problem = NodeState::<old::Seats>::load(&mut saved.as_slice()).unwrap_err();
    assert!(problem.to_string().contains("follows version 2 of the rules"), "{problem}");
    let mut old = NodeState::<old::Seats>::new();
    let problem = old.apply(0, &Item::Enable { abilities: vec!["version 2 of the rules"] });
    assert!(problem.unwrap_err().contains("run a newer version"));
}

#[test]
fn outside_of_a_node_the_latest_rules_count() {
    assert_eq!(new::Seats.hold(), 15);
    assert_eq!(at_version(1, || new::Seats.hold()), 10);
}
