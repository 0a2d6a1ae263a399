//! Nodes and clients with real threads, disks and sockets. One program, so that it is linked once.

#![allow(missing_docs, unreachable_pub)]

mod cluster;
mod disks;
mod divergence;
mod embedding;
#[cfg(unix)]
mod forking;
mod formats;
mod keys;
mod loading;
mod machine;
mod migrations;
mod monitoring;
mod on_disk;
mod operations;
#[cfg(target_os = "linux")]
mod process;
mod queries;
mod replicas;
#[cfg(target_os = "linux")]
mod small_disks;
mod snapshots;
mod states;
mod support;
mod time;
mod types;
#[cfg(unix)]
mod upgrade;
