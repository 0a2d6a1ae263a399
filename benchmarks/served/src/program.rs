//! The systems whose clients are threads in the leader's process. Each is a program in this
//! workspace, and they all answer the requests in `common/src/control.rs`.

use crate::System;
use crate::control::{leader, parse_run, request};
use crate::load::{Load, Result, Run, VALUE, retry};
use crate::process::{Process, build};
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

pub const BASELINE: System = System {
    name: "baseline",
    start: |dir| start("baseline", dir, VALUE.len()),
    start_for_writes_of: Some(|dir, bytes| start("baseline", dir, bytes)),
    write: |load| run("write", load),
    read: |load| run("read", load),
    failover: None,
    independent_callers: None,
    rollout: None,
    has_etcd_api: false,
};

pub const RAFT_RS: System = System {
    name: "raft-rs",
    start: |dir| start("raft-rs", dir, VALUE.len()),
    start_for_writes_of: Some(|dir, bytes| start("raft-rs", dir, bytes)),
    ..BASELINE
};

pub const TRAITS: System = System {
    name: "traits",
    start: |dir| start("traits", dir, VALUE.len()),
    start_for_writes_of: Some(|dir, bytes| start("traits", dir, bytes)),
    ..BASELINE
};

/// Where the servers reach each other.
pub static ADDRESSES: LazyLock<[String; 3]> = LazyLock::new(|| addresses(0));
/// Where we reach the servers.
pub static CONTROL_ADDRESSES: LazyLock<[String; 3]> = LazyLock::new(|| addresses(10));

/// Three consecutive addresses, the first of which is `offset` ports after `FIRST_PORT`.
pub fn addresses(offset: u16) -> [String; 3] {
    let first_port: u16 = match env::var("FIRST_PORT") {
        Ok(port) => port.parse().expect("FIRST_PORT must be a port number"),
        Err(_) => 7371,
    };
    [0, 1, 2].map(|index| format!("127.0.0.1:{}", first_port + offset + index))
}

/// Builds a package of this workspace, and returns the path of its program.
pub fn build_program(package: &str) -> Result<PathBuf> {
    build(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), package)
}

/// Starts three processes with the command line in `common/src/arguments.rs`.
fn start(package: &str, dir: &Path, write_bytes: usize) -> Result<Vec<Process>> {
    let program = build_program(package)?;
    let mut processes = Vec::new();
    for (index, control) in CONTROL_ADDRESSES.iter().enumerate() {
        let id = (index + 1).to_string();
        let mut command = Command::new(&program);
        command.arg(dir.join(&id)).arg(&id).arg(compaction_interval(write_bytes).to_string());
        command.arg(control).args(ADDRESSES.iter());
        processes.push(Process::spawn(command)?);
    }
    find_leader()?;
    Ok(processes)
}

/// How many writes lie between two compactions of the log: the tutorial's 10,000, or fewer if those
/// would exceed 16 MiB. A leader on the two traits takes no more calls at a time than this, so we
/// never go below 256.
fn compaction_interval(write_bytes: usize) -> usize {
    ((16 << 20) / write_bytes).clamp(256, 10_000)
}

pub fn find_leader() -> Result<usize> {
    retry(|| leader(&*CONTROL_ADDRESSES))
}

pub fn run(operation: &str, load: &Load) -> Result<Run> {
    run_at(find_leader()?, operation, load)
}

pub fn run_at(server: usize, operation: &str, load: &Load) -> Result<Run> {
    let Load { clients, in_flight, duration } = load;
    let line = format!("{operation} {clients} {in_flight} {}", duration.as_millis());
    parse_run(&request(&CONTROL_ADDRESSES[server], &line)?)
}

/// Waits until each server has applied exactly this many writes.
pub fn wait_until_applied(writes: usize) -> Result<()> {
    for address in CONTROL_ADDRESSES.iter() {
        retry(|| {
            let applied: usize = request(address, "applied")?.trim().parse()?;
            if applied != writes {
                return Err(format!("{address} applied {applied} of {writes} writes").into());
            }
            Ok(())
        })?;
    }
    Ok(())
}
