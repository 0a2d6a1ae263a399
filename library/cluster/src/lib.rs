#![doc = include_str!("../README.md")]

// The modules are in layers, and each only imports from the layers below it. `docs/design.md` in
// the repository explains them, and follows a write through them. "The core" is the package
// `little_raft`. Time, threads, locks, files and sockets must come from `little_raft_system`, so
// that the simulator can replace them.

// Clusters for a program's tests.
#[cfg(feature = "testing")]
pub mod testing;

// What a program calls.
pub mod endpoint;
mod handle;
mod host;

// The threads that connect it all.
mod replica;

// One feature each. No feature imports another.
pub mod backup;
mod calls;
mod consistency;
mod membership;
mod monitor;
mod snapshot;

// Files and sockets.
pub mod storage;
pub mod transport;

// All that is sent or stored.
mod protocol;

// What a user provides and gets back.
mod api;

// Small tools.
mod util;

pub use api::bookmark::Bookmark;
pub use api::config::Config;
pub use api::error::{Error, StoreError, StoreResult};
pub use api::pending::Pending;
pub use api::snapshot_writer::SnapshotWriter;
pub use api::state::State;
pub use api::store::{Batch, Position, Store};
pub use handle::{Handle, PendingRead, Stopped};
pub use host::Host;
pub use little_raft::{Index, ReplicaID, Term};
pub use replica::subscription::Subscription;

/// The choices in a [`Config`].
pub mod config {
    pub use crate::api::config::{Bootstrap, Consent, Joining};
}

/// The reasons that an [`Error`] can carry.
pub mod error {
    pub use crate::api::error::{AddressError, BootstrapRefusal, FenceReason, NotMemberReason};
}

/// What a [`Handle`] reports about its replica and its group.
pub mod health {
    pub use crate::api::health::{Health, LastCheck, MemberHealth, Note, Promotion, Update};
    pub use crate::api::health::{SnapshotProgress, SnapshotTask};
    pub use crate::api::phase::Phase;
    pub use crate::api::statistics::{CallStatistics, Histogram, Statistics};
    pub use crate::replica::subscription::PendingUpdate;
    pub use little_raft::{LogId, Role, Status};
}

/// Tools for implementing a [`Store`].
pub mod store {
    pub use crate::api::command::Encode;
    pub use crate::api::scan::Scan;
    pub use crate::api::store::{differs, outdated};
    pub use crate::api::view_thread::Freeze;
    pub use crate::storage::files::{create_dir, sync_dir};
    pub use crate::storage::space::check_room;
    pub use bytes::Bytes;
    pub use little_raft_codec::CodecError;
}

// Not part of the public API. The simulator checks these where it finds them in a log.
#[doc(hidden)]
pub use protocol::check;

// Not part of the public API. Our tests need the first two to give a handle a storage that fails or
// hangs, and the simulator needs them to read its log. The third is for `little_raft_methods`.
#[doc(hidden)]
pub use {protocol::entry::Transition, protocol::snapshot::SnapshotData, util::stack::STACK_BYTES};
