//! Everything that a simulator needs in order to stand in for the threads, disks and network.

pub use crate::budget::Reservation;
pub use crate::config::{Config, Timeouts};
pub use crate::fsm::applier::{Applier, Reporter, Watch};
pub use crate::fsm::context::at_leader_time;
pub use crate::fsm::migration::{migrate, migrate_on_trial};
pub use crate::fsm::program::Program;
pub use crate::fsm::shared::Shared;
pub use crate::fsm::tasks::{InProcessRead, PendingQuery, Report, Task};
pub use crate::fsm::timers::try_timers;
pub use crate::fsm::views::ViewQuery;
pub use crate::proto::frame::{Code, HEADER, Origin, fill_checksums};
pub use crate::proto::handshake::Metadata;
pub use crate::proto::log::{
    Batch, Command, FOUNDING, IdempotencyKey, NodeEntry, NodeRaft, NodeSnapshot, NodeUpdate,
    SessionCall, SnapshotFile, SnapshotHeader,
};
pub use crate::proto::message::{AdminRequest, Backup, BootstrapRequest};
pub use crate::server::Stored;
pub use crate::server::io::{Action, Allowed, DiskUsage, Event, Purpose};
pub use crate::server::{Received, Server};
pub use crate::session::{BackupDownload, Key, Outcome, Request, Response, Routing, Session};
pub use crate::time::{Now, system_time};

use crate::codec::structure::{Between, structure_of};
use crate::codec::values::{
    MAX_DEPTH, or_failed, pack, pack_untyped, read_back, unpack, without_footer,
};
use crate::fsm::activity::CHECKPOINT;
use crate::fsm::state::Capture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Shows the watchdog a checkpoint that lasts until the applier's next [`Applier::flush`]. A
/// simulated store writes its checkpoint at once, and only waits for the disk afterwards.
pub fn wait_in_checkpoint(shared: &Shared) {
    shared.activity.begin(CHECKPOINT, shared.progress.applied(), None);
}

/// Encodes arguments the way a typed client does.
pub fn arguments<A: Serialize + Deserialize<'static>>(arguments: &A) -> Vec<u8> {
    // The decoded value may borrow from the bytes for `'static`, so we leak them. They are small.
    or_failed(pack(arguments, |bytes| read_back::<A>(bytes.to_vec().leak())))
}

/// Encodes arguments the way a client does if it doesn't know the method's types.
pub fn untyped_arguments(arguments: &impl Serialize) -> Vec<u8> {
    or_failed(pack_untyped(arguments))
}

/// The content of a log entry with one command, at this cluster time.
pub fn batch_of(time: u64, command: &Command<'_>) -> Batch {
    batch_of_all(time, std::slice::from_ref(command))
}

/// The content of a log entry with these commands, at this cluster time.
pub fn batch_of_all(time: u64, commands: &[Command<'_>]) -> Batch {
    let mut bytes = Vec::new();
    for command in commands {
        Batch::push(&mut bytes, &command.to_bytes(0));
    }
    Batch { time, commands: bytes.into(), ..Batch::default() }
}

/// Decodes the result of a call the way a client does.
///
/// # Errors
/// If the result cannot be decoded. The text says why.
pub fn read<R: DeserializeOwned>(result: &[u8]) -> Result<R, String> {
    unpack(result)
}

/// The structural hash of a result as a client decodes it, or `None` if it cannot be decoded.
pub fn result_digest<R: Serialize + DeserializeOwned>(result: &[u8]) -> Option<u64> {
    let result: R = unpack(result).ok()?;
    let structure = structure_of(&result, Between::SameProgram, MAX_DEPTH).ok()?;
    Some(structure.digest)
}

/// Writes out a state that was captured as RON, for display. Empty if it cannot be serialized.
pub fn text(capture: Capture) -> Vec<u8> {
    let mut text = Vec::new();
    let _ = capture(&mut text);
    without_footer(&mut text);
    text
}

/// Whether an entry has a new roster.
pub fn changes_roster(entry: &NodeEntry) -> bool {
    entry.transitions.iter().any(|batch| batch.roster.is_some())
}
