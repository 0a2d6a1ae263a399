//! The HTTP interface. Every request works at every process.

use crate::flags::{Change, Conflict, Flags};
use crate::shards::{Shard, group_name, shard_of, watch};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use futures_util::future::try_join_all;
use futures_util::stream::{StreamExt, select_all};
use little_raft_cluster::{Advice, Error};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

type Shards = State<Vec<Shard>>;

pub(crate) fn routes(shards: Vec<Shard>) -> Router {
    Router::new()
        .route("/flags/{name}", get(get_flag).put(put_flag).post(change_flag))
        .route("/events", get(events))
        .route("/status", get(status))
        .route("/members/{address}", put(add_member).delete(remove_member))
        .with_state(shards)
}

#[derive(Deserialize)]
struct Options {
    #[serde(default)]
    stale: bool,
    r#if: Option<String>,
}

async fn get_flag(
    State(shards): Shards, Path(name): Path<String>, Query(options): Query<Options>,
) -> Result<Response, Failure> {
    let shard = shard_of(&shards, &name);
    let get = |flags: &Flags| flags.get(&name);
    let read = if options.stale { shard.read_at(shard.bookmark(), get) } else { shard.read(get) };
    let value = read.await?;
    Ok(value.ok_or(StatusCode::NOT_FOUND).into_response())
}

async fn put_flag(
    shards: Shards, name: Path<String>, Query(options): Query<Options>, value: String,
) -> Result<Response, Failure> {
    let change = match options.r#if {
        Some(old) => Change::Swap { old, value },
        None => Change::Set { value },
    };
    change_flag(shards, name, Json(change)).await
}

async fn change_flag(
    State(shards): Shards, Path(name): Path<String>, Json(change): Json<Change>,
) -> Result<Response, Failure> {
    let outcome = shard_of(&shards, &name).submit((name, change)).await?;
    let conflict = |Conflict { current }| (StatusCode::CONFLICT, current.unwrap_or_default());
    Ok(outcome.map_err(conflict).into_response())
}

/// Server-sent events. Each has the name of a shard, and all of its flags.
async fn events(State(shards): Shards) -> impl IntoResponse {
    let mut streams = Vec::new();
    for (number, shard) in shards.iter().enumerate() {
        let to_event =
            move |flags: Flags| Event::default().event(group_name(number)).json_data(flags.by_name);
        streams.push(watch(shard.clone()).map(to_event).boxed());
    }
    Sse::new(select_all(streams)).keep_alive(KeepAlive::default())
}

async fn status(State(shards): Shards) -> Json<Vec<Value>> {
    let mut groups = Vec::new();
    for (number, shard) in shards.iter().enumerate() {
        let Some(status) = shard.status() else {
            groups.push(json!({ "group": group_name(number), "stopped": true }));
            continue;
        };
        let addresses = shard.members();
        let voters = status.membership.voters.iter().filter_map(|id| addresses.get(id));
        groups.push(json!({
            "group": group_name(number),
            "leader": status.leader.and_then(|id| addresses.get(&id)),
            "term": status.term,
            "applied": status.applied,
            "voters": BTreeSet::from_iter(voters),
        }));
    }
    Json(groups)
}

async fn add_member(State(shards): Shards, Path(address): Path<String>) -> Result<(), Failure> {
    let additions = shards.iter().map(|shard| shard.add_voter(&address));
    try_join_all(additions).await.map_err(Failure::partial)?;
    Ok(())
}

async fn remove_member(State(shards): Shards, Path(address): Path<String>) -> Result<(), Failure> {
    let removals = shards.iter().map(|shard| shard.remove_member(&address));
    try_join_all(removals).await.map_err(Failure::partial)?;
    Ok(())
}

/// Its status code tells the client whether to retry.
struct Failure {
    error: Error,
    advice: Advice,
}

impl Failure {
    /// The call has failed in one shard, but may have succeeded in others.
    fn partial(error: Error) -> Failure {
        Failure { error, advice: Advice::OutcomeUnknown }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { advice: error.advice(), error }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = match self.advice {
            Advice::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
            Advice::Retry => StatusCode::SERVICE_UNAVAILABLE,
            Advice::GiveUp => StatusCode::UNPROCESSABLE_ENTITY,
        };
        (status, self.error.to_string()).into_response()
    }
}
