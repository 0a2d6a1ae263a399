#![doc = include_str!("../README.md")]

// To read the code, start with the two sides of a replica, and then see how they are put together:
//
// 1. `endpoint` is the `Cluster` that a replica talks to. `channels` and `tcp` connect endpoints.
// 2. `command` and `plain` are a ready-made transition and state machine. `encoding` decides which
//    transitions and snapshots are acceptable, and `hosted` queues the calls to a state machine.
// 3. `handle` runs a replica between an endpoint and a hosted state machine, and reports failures
//    as an `error`. `founders` is a check that it makes when it opens a data directory.
// 4. `test_cluster` runs several handles in one process, with the storage from `memory`.

mod channels;
mod command;
mod encoding;
mod endpoint;
mod error;
mod founders;
mod handle;
mod hosted;
mod memory;
mod plain;
mod tcp;
mod test_cluster;

pub use channels::ChannelNetwork;
pub use command::Command;
pub use endpoint::{Endpoint, Remote};
pub use error::Error;
pub use handle::{Config, Handle};
pub use little_raft_disk::{ClusterID, Identity, create};
pub use memory::MemoryStorage;
pub use plain::{Plain, State};
pub use tcp::TcpNetwork;
pub use test_cluster::TestCluster;
