//! The program with which `scripts/faults` tests SQLite: a table of registers behind HTTP.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /registers/KEY`, or with `?stale=true` | 200 with the value, or 404 |
//! | `PUT /registers/KEY` | 200 |
//! | `PUT /registers/KEY?if=OLD` | 200, or 409 with the value that it found instead |
//!
//! A call that had no effect gets a 503, and one whose outcome is unknown gets a 504. The arguments
//! are `run DIR HTTP_ADDRESS RAFT_ADDRESS SEED...`, or those of an operator's command.

#![allow(unreachable_pub)] // Only public methods are replicated.

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use little_raft_admin::Admin;
use little_raft_methods::{
    Advice, CallError, Config, Consistency, Host, Replicated, ServiceStore, replicated,
};
use little_raft_sqlite::{Database, Result};
use serde::Deserialize;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, io, path, thread};
use tokio::net::TcpListener;

/// Long enough for a call to be retried across an election, and short enough for the test's
/// patient clients to see how it ends.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The test is short, so a node has to compact its log early if another is to need a snapshot.
const LOG_BYTES: usize = 100_000;

struct Registers {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE old (key PRIMARY KEY, value)", "ALTER TABLE old RENAME TO registers"])]
impl Registers {
    pub fn read(&self, key: &str) -> Result<Option<String>> {
        self.db.query_optional("SELECT value FROM registers WHERE key = ?", [key], |row| row.get(0))
    }

    /// Writes `new` unless the register lacks the `expected` value. In that case, returns what it
    /// has.
    pub fn swap(
        &mut self, key: &str, expected: Option<String>, new: &str,
    ) -> Result<Result<(), Option<String>>> {
        let current = self.read(key)?;
        if expected.is_some() && current != expected {
            return Ok(Err(current));
        }
        self.db.execute("REPLACE INTO registers VALUES (?, ?)", [key, new])?;
        Ok(Ok(()))
    }
}

#[derive(Deserialize)]
struct Options {
    #[serde(default)]
    stale: bool,
    #[serde(rename = "if")]
    expected: Option<String>,
}

type Response = (StatusCode, String);

type Client = State<RegistersClient>;

async fn read(State(client): Client, Path(key): Path<String>, options: Query<Options>) -> Response {
    let consistency = if options.stale { Consistency::Stale } else { Consistency::Linearizable };
    respond(client.with_consistency(consistency).read(&key).await, |found| match found {
        Some(value) => (StatusCode::OK, value),
        None => (StatusCode::NOT_FOUND, String::new()),
    })
}

async fn write(
    State(client): Client, Path(key): Path<String>, Query(options): Query<Options>, value: String,
) -> Response {
    respond(client.swap(&key, options.expected, &value).await, |swapped| match swapped {
        Ok(()) => (StatusCode::OK, String::new()),
        Err(found) => (StatusCode::CONFLICT, found.unwrap_or_default()),
    })
}

fn respond<R>(result: Result<Result<R>, CallError>, on_success: fn(R) -> Response) -> Response {
    match result {
        Ok(Ok(value)) => on_success(value),
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        Err(error) if error.advice() != Advice::OutcomeUnknown => {
            (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
        Err(error @ CallError::Replica(_)) => (StatusCode::GATEWAY_TIMEOUT, error.to_string()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

fn open(dir: &path::Path) -> io::Result<ServiceStore<Registers>> {
    ServiceStore::open(dir.join("state"))
}

fn run(dir: &str, http: &str, address: &str, seeds: &[&str]) -> io::Result<ExitCode> {
    let admin = Admin::open(Host::open(dir, "registers", address)?)?;
    admin.stop_on_signal()?;
    let mut config = Config::new(seeds).bootstrapping();
    config.call_timeout = TIMEOUT;
    config.snapshot_bytes = LOG_BYTES;
    config.catch_up_bytes = LOG_BYTES;
    let start = |config, machine| admin.start("registers", config, machine);
    let replica = Replicated::start_with(config, open(dir.as_ref())?, start)?;
    let routes = Router::new().route("/registers/{key}", get(read).put(write));
    let routes = routes.with_state(replica.client());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(TcpListener::bind(http))?;
    thread::spawn(move || runtime.block_on(axum::serve(listener, routes).into_future()));
    replica.wait_until_stopped().map(|()| ExitCode::SUCCESS)
}

fn main() -> io::Result<ExitCode> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let arguments: Vec<String> = env::args().collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [_, "run", dir, http, address, ref seeds @ ..] => run(dir, http, address, seeds),
        _ => Ok(little_raft_admin::run(&arguments, |dir| Ok(open(dir)?))),
    }
}
