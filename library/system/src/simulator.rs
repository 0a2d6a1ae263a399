//! What a simulator has to provide, and how it takes over.
//!
//! A simulator runs all threads of all its processes on one real thread, and switches between them
//! only within the methods below. So code that it runs must never block in any other way.

use crate::Descriptors;
use crate::files::FileSystem;
use crate::streams::Network;
use std::any::Any;
use std::cell::Cell;
use std::fmt::Debug;
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

thread_local! {
    static SIMULATOR: Cell<Option<&'static dyn Simulator>> = const { Cell::new(None) };
}

/// Sends all further calls from this thread to `simulator`.
pub fn take_over(simulator: &'static dyn Simulator) {
    SIMULATOR.set(Some(simulator));
}

/// The simulator that has taken this thread over. `None` in a real process.
#[inline]
pub fn simulator() -> Option<&'static dyn Simulator> {
    SIMULATOR.get()
}

/// What a replica does. This package does not know its types.
#[derive(Clone, Copy, Debug)]
pub enum Observation<'a> {
    /// The library does something of its own accord.
    Acting(Action<'a>),
    /// The core is about to get this message.
    Delivering(&'a dyn Any),
    /// This message is going to the network, whether the core or the library has made it.
    Sending(&'a dyn Any),
    /// The core has handed this update over.
    Persisting(&'a dyn Any),
    /// The storage is about to get this update, which may combine several of the core's.
    Writing(&'a dyn Any),
    /// The update from the last `Writing` is durable.
    Written,
    /// The store has just applied the log up to this index, or has restored a snapshot up to there.
    #[allow(missing_docs)]
    Applied { index: usize, store: &'a dyn Any },
    /// A batch has ended in the middle of an entry. The store has applied the log up to this index,
    /// and some commands of the next entry.
    #[allow(missing_docs)]
    AppliedPartly { index: usize, store: &'a dyn Any },
    /// The store has applied the command with this number in the entry at `index`.
    #[allow(missing_docs)]
    Outcome { index: usize, number: usize, command: &'a [u8], outcome: &'a dyn Any },
    /// The calling thread has frozen a view of the store, and is about to write or hash it.
    Frozen,
    /// The calling thread has submitted an encoded command. `call` is a random number.
    #[allow(missing_docs)]
    Submitted { call: u64, command: &'a [u8] },
    /// The caller that submitted the command with this `call` number is about to get its outcome or
    /// an error.
    #[allow(missing_docs)]
    Returning { call: u64, result: Result<&'a dyn Any, &'a dyn Debug> },
}

/// Shows the simulator what the caller's replica is doing. Does nothing in a real process.
#[inline]
pub fn observe(observation: Observation<'_>) {
    if let Some(simulator) = simulator() {
        simulator.observe(observation);
    }
}

/// What a replica does outside its core, for a simulator to compare with the rule that allows it.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)] // The variants explain their fields.
pub enum Action<'a> {
    /// The replica has encoded a packet. The slice leaves out the bytes of a snapshot that may
    /// follow.
    Packs(&'a [u8]),
    /// The replica decodes a packet. As in `Packs`, the slice leaves out the bytes of a snapshot.
    Unpacks(&'a [u8]),
    /// A message from a peer has passed all checks of its sender, and goes to its handler.
    Handles(&'a dyn std::fmt::Debug),
    /// The calling thread has written a snapshot or a backup to a file.
    WritesSnapshot { checksum: u32 },
    /// The file from `WritesSnapshot` is a durable snapshot now, and ends at this entry.
    StoresSnapshot { term: usize, index: usize },
    /// The replica has decided to save its state as of the entry at `index`.
    BeginsSnapshot { index: usize, purpose: SnapshotPurpose },
    /// The replica tells the operator that a snapshot has failed.
    ReportsFailedSnapshot,
    /// The replica begins or ceases to hide its state from callers because of the consistency
    /// check.
    Shows { is_trusted: bool },
    /// The leader delays an append to a follower that it does not need for a quorum.
    HoldsBack,
    /// The replica is asked for a read index or a change.
    ReceivesRequest(RequestID),
    /// The replica answers with a read index.
    GrantsRead { request: RequestID, index: usize },
    /// The replica goes on to decide about a change.
    AcceptsChange(RequestID),
    /// The replica asks its core for a new membership.
    ChangesMembers(RequestID),
    /// The replica has computed the digest of its state for a round of the consistency check.
    Digests { round: usize, state: u64 },
}

/// Why a replica saves its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotPurpose {
    /// To compact its log.
    Compaction,
    /// To send the state to a follower.
    Follower,
    /// To stop cleanly.
    Stop,
}

impl Action<'_> {
    /// Shows this action to the simulator. Does nothing in a real process.
    #[inline]
    pub fn observe(self) {
        observe(Observation::Acting(self));
    }
}

/// Identifies a request for a read index or a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestID {
    /// The replica that asks.
    pub from: usize,
    /// Differs for each start of that replica, and for each kind of request.
    pub incarnation: u64,
    /// Counts the requests of that incarnation.
    pub number: u64,
}

/// Where a simulated process keeps what a real one has in a `static`.
pub type Static = Arc<OnceLock<Arc<dyn Any + Send + Sync>>>;

/// A model of the operating system. Each method acts for the simulated thread that calls it.
pub trait Simulator {
    /// The virtual time.
    fn now(&self) -> Instant;

    /// The virtual time since 1970.
    fn unix_time(&self) -> Duration;

    /// The next number that follows from the seed.
    fn random(&self) -> u64;

    /// The disk of the caller's machine.
    fn files(&self) -> &'static dyn FileSystem;

    /// The network, as the caller's machine sees it.
    fn network(&self) -> &'static dyn Network;

    /// The file descriptors of the caller's process.
    fn descriptors(&self) -> Option<Descriptors>;

    /// Takes note of what the caller's replica is doing.
    fn observe(&self, observation: Observation<'_>);

    /// Starts a thread in the caller's process.
    ///
    /// # Errors
    /// If the process cannot have another thread at the moment.
    fn spawn(&self, name: String, run: Box<dyn FnOnce() + Send>) -> io::Result<()>;

    /// May let other threads run first, as a real scheduler could.
    fn preempt(&self);

    /// Blocks until `is_ready` or the deadline, and returns whether `is_ready` came true.
    /// `is_ready` must neither block nor change anything, and only a thread of the same process may
    /// make it true.
    fn block_until(&self, deadline: Option<Instant>, is_ready: &mut dyn FnMut() -> bool) -> bool;

    /// The process's own copy of the `static` at this address.
    fn static_at(&self, address: usize) -> Static;

    /// The value that a [`Limit`](crate::Limit) has in this run.
    fn limit(&self, name: &'static str, range: RangeInclusive<usize>) -> usize;

    /// Fails the run unless `size` is below `limit`.
    fn check_queue(&self, name: &'static str, size: usize, limit: usize);

    /// Takes the place of the loop in `Replica::start`, which sleeps and reads the real clock.
    ///
    /// # Errors
    /// If an iteration fails.
    fn run_replica(&self, replica: &mut dyn LoadedReplica) -> io::Result<()>;
}

/// A `Replica` of the core that has loaded its storage, along with its two notification channels.
pub trait LoadedReplica {
    /// The replica's `Raft`, whose types this package does not know.
    fn raft(&mut self) -> &mut dyn Any;

    /// Whether either channel has a notification.
    fn is_notified(&self) -> bool;

    /// Whether the replica has been told to stop.
    fn should_halt(&self) -> bool;

    /// Calls `Replica::iterate`.
    ///
    /// # Errors
    /// If the storage fails.
    fn iterate(&mut self, alarm: &AtomicBool) -> io::Result<Duration>;
}
