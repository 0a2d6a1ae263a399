//! Tests what a client is told when a change to the cluster is interrupted. It must never hear that
//! nothing was done if the change has happened, or still may.

use crate::cli::run;
use crate::common::processes::Processes;
use crate::common::proxy::Line;
use crate::common::{HttpResponse, send};
use kv::api::TIMED_OUT;
use kv::proto::kv::caller::Credential;
use kv::proto::kv::command::Action;
use kv::proto::kv::{Caller, Command};
use prost::Message;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

/// Long election timeouts, so that node 1 stays the leader even on a busy machine.
const SETTINGS: &str = "election_timeout_milliseconds: [4000, 4500]\n";

/// Asks node 2 for a change, and cuts its line to the leader right after it has sent `last_bytes`.
async fn interrupted_change(change: &str, body: Value, last_bytes: &[u8]) -> HttpResponse {
    let cluster = Processes::start_with_proxies(3, SETTINGS).await;
    cluster.make_first_lead().await;
    cluster.wait_until_writable(1).await;
    let line = &cluster.lines[&(1, 0)];
    line.send_replace(Line::HangsAfter(last_bytes.to_vec()));
    let path = format!("/v3/cluster/member/{change}");
    let response = send(&cluster.http[1], "POST", &path, &[], body.to_string()).await;
    assert!(*line.borrow() == Line::Hangs, "the line was never cut: {response:?}");
    response
}

#[tokio::test]
async fn a_transfer_that_may_still_happen_is_reported_as_unknown() {
    let cluster = Processes::start_with_proxies(3, SETTINGS).await;
    cluster.make_first_lead().await;
    cluster.wait_until_writable(1).await;
    // The leader gets the request from node 2, which never hears what has become of it.
    let line = &cluster.lines[&(1, 0)];
    // The request is the variant `Transfer` of the library's `Change`, followed by an address.
    let third = &cluster.raft[2];
    line.send_replace(Line::HangsAfter([&[4, third.len() as u8], third.as_bytes()].concat()));
    cluster.lines[&(2, 1)].send_replace(Line::Hangs);
    // The proxies run on this thread, so the command must not block it.
    let second = cluster.http[1].clone();
    let command = spawn_blocking(move || run(&second, &["transfer", "node3"]));
    command.await.unwrap().fails(4, "may or may not");
    assert!(*line.borrow() == Line::Hangs, "the line was never cut");
}

#[tokio::test]
async fn a_removal_succeeds_even_if_the_cleanup_after_it_fails() {
    // Node 2 only proposes this command once node 3 has been removed.
    let root = Caller { credential: Some(Credential::Root(true)), requires_user: false };
    let forget =
        Command { caller: Some(root), action: Some(Action::Forget(3)), ..Command::default() };
    let response = interrupted_change("remove", json!({ "ID": 3 }), &forget.encode_to_vec()).await;
    assert_eq!(response.ok().json()["members"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn an_addition_or_a_move_that_cannot_be_read_back_is_reported_as_unknown() {
    const ADDRESS: &str = "127.0.0.1:9";
    let add = interrupted_change("add", json!({ "peerURLs": [ADDRESS] }), ADDRESS.as_bytes());
    add.await.is(504, TIMED_OUT);
    let update = json!({ "ID": 3, "peerURLs": [ADDRESS] });
    interrupted_change("update", update, ADDRESS.as_bytes()).await.is(504, TIMED_OUT);
}
