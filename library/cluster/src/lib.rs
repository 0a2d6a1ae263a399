#![doc = include_str!("../README.md")]

// To read the code, follow a command from the bottom up:
//
// 1. `state` is the trait that you implement, and `entries` is what we keep in Raft's log for it.
// 2. `net` carries packets between replicas, over channels or TCP.
// 3. `calls` decides what happens to each write, read and membership change, both at the replica
//    where it was made and at the leader. It does no I/O.
// 4. `disk` is the data directory.
// 5. `replica` connects all of these to the core's two traits, on the replica's thread.
// 6. `handle` is what your threads call, `host` starts handles on one port and one directory, and
//    `test_cluster` starts several in one process.

mod calls;
mod clock;
mod config;
mod disk;
mod entries;
mod error;
mod handle;
mod host;
mod memory;
mod net;
mod pending;
mod replica;
mod state;
mod subscription;
mod test_cluster;
mod warnings;

pub use config::Config;
pub use disk::backup::{Recovered, read_backup, recover, write_backup};
pub use disk::directory::create;
pub use entries::{SnapshotData, Transition};
pub use error::Error;
pub use handle::{Handle, PendingRead};
pub use host::Host;
pub use little_raft::{LogId, ReplicaID, Role, Status};
pub use little_raft_disk::{ClusterID, Identity};
pub use memory::MemoryStorage;
pub use net::channels::ChannelNetwork;
pub use net::endpoint::Endpoint;
pub use net::remote::Remote;
pub use net::tcp::TcpNetwork;
#[cfg(feature = "tls")]
pub use net::tcp::tls::Tls;
pub use pending::Pending;
pub use state::State;
pub use subscription::{PendingUpdate, Subscription, Update};
pub use test_cluster::TestCluster;
