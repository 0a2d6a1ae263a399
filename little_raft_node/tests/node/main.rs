//! Nodes and clients with real threads, disks and sockets. One program, so that it is linked once.

#![allow(missing_docs, unreachable_pub)]

mod architecture;
mod cluster;
mod comparison;
mod disks;
mod embedding;
mod keys;
mod loading;
mod monitoring;
mod on_disk;
mod operations;
mod readme;
mod replicas;
mod second_copy;
mod snapshots;
mod states;
mod support;
mod time;
mod types;
#[cfg(unix)]
mod upgrade;
