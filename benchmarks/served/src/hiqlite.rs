//! hiqlite. Its servers and clients are the program in `benchmarks/hiqlite`, which describes their
//! configuration. Reads of its cache are not measured, because they are not linearizable.

use crate::control::{self, parse_run};
use crate::load::{Load, Result, Run, retry};
use crate::process::{Process, build, program_of};
use crate::{Fault, System};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Clients in a process of their own, as with the other systems.
pub const REMOTE: System = System {
    name: "hiqlite",
    start: |dir| start(dir, "immediate"),
    write: |load| run_remote("put", load),
    read: None,
    failover: None,
    has_etcd_api: false,
};

/// Clients in the leader's process, as its documentation recommends. They need no connection, and
/// their CPU time counts as that of the server.
pub const EMBEDDED: System = System {
    name: "hiqlite-embedded",
    write: |load| run_embedded("cache", "put", load),
    failover: Some(failover),
    ..REMOTE
};

/// Embedded, with its default `log_sync`: it acknowledges writes before they are fsynced.
pub const ASYNC: System = System {
    name: "hiqlite-async",
    start: |dir| start(dir, "interval_200"),
    failover: None,
    ..EMBEDDED
};

/// Its SQLite database, with clients in a process of their own.
pub const SQLITE: System = System {
    name: "hiqlite-sqlite",
    write: |load| run_remote("insert", load),
    read: Some(|load| run_remote("select", load)),
    ..REMOTE
};

/// Its SQLite database, with clients in the leader's process.
pub const SQLITE_EMBEDDED: System = System {
    name: "hiqlite-sqlite-embedded",
    write: |load| run_embedded("sqlite", "insert", load),
    read: Some(|load| run_embedded("sqlite", "select", load)),
    ..REMOTE
};

const CONTROL_ADDRESSES: [&str; 3] = ["127.0.0.1:7361", "127.0.0.1:7362", "127.0.0.1:7363"];

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../hiqlite")
}

fn start(dir: &Path, log_sync: &str) -> Result<Vec<Process>> {
    let program = build(&workspace(), "hiqlite-peer")?;
    let mut processes = Vec::new();
    for (index, address) in CONTROL_ADDRESSES.iter().enumerate() {
        let id = (index + 1).to_string();
        let mut command = Command::new(&program);
        command.args(["serve", &id, log_sync]).arg(dir.join(&id)).arg(address);
        processes.push(Process::spawn(command)?);
    }
    retry(|| leader("cache"))?;
    retry(|| leader("sqlite"))?;
    Ok(processes)
}

fn request(server: usize, request: &str) -> Result<String> {
    control::request(CONTROL_ADDRESSES[server], request)
}

/// The index of the leader of this store, if all servers agree on it.
fn leader(store: &str) -> Result<usize> {
    control::leader(&CONTROL_ADDRESSES, &format!("leader {store}"))
}

fn run_remote(operation: &str, load: &Load) -> Result<Run> {
    let mut command = Command::new(program_of(&workspace(), "hiqlite-peer")?);
    command.args([operation, &load.clients.to_string(), &load.in_flight.to_string()]);
    command.arg(load.duration.as_millis().to_string());
    let output = command.stderr(Stdio::inherit()).output()?;
    parse_run(&String::from_utf8(output.stdout)?)
}

fn run_embedded(store: &str, operation: &str, load: &Load) -> Result<Run> {
    let tasks = load.clients * load.in_flight;
    let milliseconds = load.duration.as_millis();
    parse_run(&request(retry(|| leader(store))?, &format!("{operation} {tasks} {milliseconds}"))?)
}

fn failover(fault: Fault) -> Result<Duration> {
    let leader = retry(|| leader("cache"))?;
    let follower = (leader + 1) % CONTROL_ADDRESSES.len();
    request(follower, "probe")?;
    fault(leader)?;
    let started = Instant::now();
    request(follower, "probe")?;
    Ok(started.elapsed())
}
