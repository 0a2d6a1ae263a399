//! The program with which `scripts/faults` tests the node: a map of registers behind HTTP.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /registers/KEY`, or with `?stale=true` | 200 with the value, or 404 |
//! | `PUT /registers/KEY` | 200 |
//! | `PUT /registers/KEY?if=OLD` | 200, or 409 with the value that it found instead |
//!
//! A call that had no effect gets a 503, and one whose outcome is unknown gets a 504. Besides the
//! node's usual options, we need the address to serve HTTP on, in the variable `HTTP`, and the
//! addresses of some nodes, in `PEERS`.

#![allow(unreachable_pub)] // Only public methods can be called over the network.

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use little_raft_node::cli::{serve_while, shutdown_signal};
use little_raft_node::{CallError, Connect, Consistency, replicated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, io};
use tokio::net::TcpListener;

/// Long enough for a call to be retried across an election, and short enough for the test's
/// patient clients to see how it ends.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers {
    values: BTreeMap<String, String>,
}

#[replicated]
impl Registers {
    pub fn read(&self, key: String) -> Option<String> {
        self.values.get(&key).cloned()
    }

    pub fn write(&mut self, key: String, value: String) {
        self.values.insert(key, value);
    }

    /// Fails with the current value if that is not `old`.
    pub fn swap(&mut self, key: String, old: String, new: String) -> Result<(), Option<String>> {
        let current = self.values.get(&key);
        if current != Some(&old) {
            return Err(current.cloned());
        }
        self.values.insert(key, new);
        Ok(())
    }
}

/// A program can call its own node, or connect to the cluster over TCP. Both kinds of client retry
/// calls, and must not apply one twice, so we take turns with them.
struct Clients {
    local: RegistersClient,
    remote: RegistersClient,
    is_remote_next: AtomicBool,
}

impl Clients {
    fn next(&self) -> &RegistersClient {
        if self.is_remote_next.fetch_not(Ordering::Relaxed) { &self.remote } else { &self.local }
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

async fn read(
    State(clients): State<Arc<Clients>>, Path(key): Path<String>, Query(options): Query<Options>,
) -> Response {
    let call = if options.stale {
        clients.local.with_consistency(Consistency::Stale).read(key)
    } else {
        clients.next().read(key)
    };
    match call.await {
        Ok(Some(value)) => (StatusCode::OK, value),
        Ok(None) => (StatusCode::NOT_FOUND, String::new()),
        Err(error) => failure(&error),
    }
}

async fn write(
    State(clients): State<Arc<Clients>>, Path(key): Path<String>, Query(options): Query<Options>,
    value: String,
) -> Response {
    let result = match options.expected {
        Some(expected) => clients.next().swap(key, expected, value).await,
        None => clients.next().write(key, value).await.map(Ok),
    };
    match result {
        Ok(Ok(())) => (StatusCode::OK, String::new()),
        Ok(Err(found)) => (StatusCode::CONFLICT, found.unwrap_or_default()),
        Err(error) => failure(&error),
    }
}

fn failure(error: &CallError) -> Response {
    let status = match error {
        CallError::NotDone(_) => StatusCode::SERVICE_UNAVAILABLE,
        CallError::Unknown => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, error.to_string())
}

async fn serve(clients: Clients, address: &str) -> io::Result<()> {
    let router = Router::new().route("/registers/{key}", get(read).put(write));
    let listener = TcpListener::bind(address).await?;
    tokio::select! {
        result = axum::serve(listener, router.with_state(Arc::new(clients))) => result,
        () = shutdown_signal() => Ok(()),
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    serve_while::<Registers>(&arguments, |node| {
        let clients = Clients {
            local: node.client().with_timeout(TIMEOUT),
            remote: RegistersClient::connect(env::var("PEERS")?.split(',')).with_timeout(TIMEOUT),
            is_remote_next: AtomicBool::new(false),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(serve(clients, &env::var("HTTP")?))?)
    })
}
