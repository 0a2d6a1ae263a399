#![doc = include_str!("../README.md")]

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
