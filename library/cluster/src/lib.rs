#![doc = include_str!("../README.md")]

// The README defines group, replica, founder and call. "The core" is the package `little_raft`.
// Time, threads, locks, files and sockets must come from `little_raft_system`, so that the
// simulator can replace them.
//
// Read the modules in this order. A directory's `mod.rs` gives the order of its files.
//
// 1. `address`, `state`, `store`, `command`, `export`, `config` and `error` are what a user
//    provides and gets back.
// 2. `pending` and `subscription` let a user wait. `progress`, `logger`, `clock` and `stack` are
//    small tools.
// 3. `entries` and `snapshot_data` are what we store in Raft's log and snapshots.
// 4. `status_board` and `local` let other threads watch, wake and halt a replica. `net` carries
//    packets between replicas, over channels or TCP.
// 5. `members` decides who belongs to a group, and `calls` what happens to each call. Neither does
//    any I/O. `catch_up` transfers snapshots, and `health` watches over replicas and leaders.
// 6. `memory` and `disk` are the two storages.
// 7. `replica` connects all of these to the core, on the replica's own thread.
// 8. `handle` is what the user's threads call. `host` starts handles on TCP and a disk, and
//    `test_cluster` on channels and in memory.

mod address;
mod calls;
mod catch_up;
mod clock;
mod command;
mod config;
mod disk;
mod entries;
mod error;
mod export;
mod handle;
mod health;
mod host;
mod local;
mod logger;
mod members;
mod memory;
mod net;
mod pending;
mod progress;
mod replica;
mod snapshot_data;
mod stack;
mod state;
mod status_board;
mod store;
mod subscription;
mod test_cluster;

pub use bytes::Bytes;
pub use command::Encode;
pub use config::{Config, Consent, Founding, Joining};
pub use disk::backup::{read_backup, read_backup_exactly, restore_backup};
pub use disk::backup::{verify_backup, write_backup};
pub use disk::inspection::{Inspection, has_data, inspect, list_groups};
pub use disk::journal::CommandPlace;
pub use disk::recovery::{Recovered, Recovery, recover, recover_store};
pub use error::{End, Error, StoreError, StoreResult, Waiting};
pub use export::Export;
pub use handle::{Handle, PendingRead};
pub use health::notes::Note;
pub use health::status::{Health, Member, Phase};
pub use host::Host;
pub use little_raft::{Index, LogId, ReplicaID, Role, Status, Term};
pub use little_raft_codec::Error as CodecError;
pub use little_raft_system::streams::Stream;
pub use net::channels::ChannelNetwork;
#[cfg(feature = "tls")]
pub use net::tcp::tls::Tls;
pub use net::tcp::transport::Transport;
pub use net::tcp::{TcpNetwork, Traffic};
pub use pending::Pending;
pub use progress::{Progress, Task};
pub use state::State;
pub use store::{Position, Store, outdated};
pub use subscription::{PendingUpdate, Subscription, Update};
pub use test_cluster::TestCluster;

// For those who implement the core's two traits, along with the two networks above.
pub use little_raft_disk::{ClusterID, DiskStorage, Identity, create_dir, sync_dir};
pub use little_raft_sans_io::split_message;
pub use memory::MemoryStorage;
pub use net::endpoint::{Control, Endpoint};
pub use stack::STACK_BYTES;

// Not part of the public API. Our tests need these to give a handle a storage that fails or hangs,
// and the simulator needs them to read its log.
#[doc(hidden)]
pub use {entries::Transition, snapshot_data::SnapshotData};
