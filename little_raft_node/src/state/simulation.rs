//! The replicated state of a node, without its threads, disk and network: for simulators, such as
//! `little_raft_sim`.

pub use crate::state::context::time;
pub use crate::state::timers::try_timers;
pub use crate::state::transition::{CallKey, Item, SessionCall, abilities};
pub use crate::wire::frames::Ending;

use crate::state::machine::Machine;
use crate::state::service::{Capture, Service, State};
use crate::state::transition::{Transition, write_item};
use crate::wire::encoding::encoded;
use crate::wire::frames::Query;
use crate::wire::survey::{Between, survey};
use crate::wire::values::{
    MAX_DEPTH, or_failed, pack, pack_untyped, read_back, unpack, without_seal,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io::{self, Read};

/// Arguments as a client sends them.
pub fn arguments<A: Serialize + Deserialize<'static>>(arguments: &A) -> Vec<u8> {
    // What is read on trial may borrow from the bytes, so they stay in memory. They are few.
    or_failed(pack(arguments, |bytes| read_back::<A>(bytes.to_vec().leak())))
}

/// Arguments as a client sends them that does not know the types of the method.
pub fn untyped_arguments(arguments: &impl Serialize) -> Vec<u8> {
    or_failed(pack_untyped(arguments))
}

/// Reads the result of a call as a client does.
///
/// # Errors
/// If it cannot be read. The text says why.
pub fn read<R: DeserializeOwned>(result: &[u8]) -> Result<R, String> {
    unpack(result)
}

/// The structural hash of a result, as a client reads it. Nothing if it cannot be read.
pub fn result_digest<R: Serialize + DeserializeOwned>(result: &[u8]) -> Option<u64> {
    let result: R = unpack(result).ok()?;
    let survey = survey(&result, Between::SameProgram, MAX_DEPTH).ok()?;
    Some(survey.digest)
}

/// A state as text, to show it. Empty if it cannot be saved.
pub fn text(state: &impl State) -> Vec<u8> {
    let mut text = Vec::new();
    let _ = state.capture_as_text()(&mut text);
    without_seal(&mut text);
    text
}

/// The number of the session that [`Item::Open`] has opened, from what the reply says.
pub fn session(result: &[u8]) -> Option<u64> {
    postcard::from_bytes(result).ok()
}

/// What each node holds: the state of a service, and what makes its calls happen exactly once.
pub struct NodeState<S>(Machine<S>);

impl<S: Service> NodeState<S> {
    /// The state of a new cluster.
    #[allow(clippy::new_without_default)] // A service needs no `Default`.
    pub fn new() -> NodeState<S> {
        NodeState(Machine::new())
    }

    /// Applies an item of the log. `time` is the clock of the leader that proposed it, in microseconds
    /// since 1970. Returns the reply to the client, which [`Ending::read`] reads.
    ///
    /// # Errors
    /// If the node must stop, because its program does not have the method.
    pub fn apply(&mut self, time: u64, item: &Item<'_>) -> Result<Bytes, String> {
        let mut items = Vec::new();
        write_item(&mut items, &encoded(item));
        let transition = Transition { id: 0, time, items: items.into() };
        let mut result = Bytes::new();
        self.0.apply(0, &transition, |reply| result = reply)?;
        Ok(result)
    }

    /// Calls a method that reads the state. Returns the reply to the client.
    pub fn query(&self, method: &str, arguments: &[u8]) -> Bytes {
        // The time is that of the latest change, so that a run can be repeated.
        self.0.query(&Query { method, arguments }, 0)
    }

    /// When the state calls a method by itself, in microseconds since 1970.
    pub fn next_timer(&self) -> Option<u64> {
        self.0.next_timer().map(|(time, _)| time)
    }

    /// Captures everything, for a snapshot.
    pub fn capture(&self) -> Capture {
        self.0.capture(false)
    }

    /// Loads a snapshot.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn load(from: &mut dyn Read) -> io::Result<NodeState<S>> {
        Machine::load(0, from).map(NodeState)
    }
}

impl<S> fmt::Debug for NodeState<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeState").finish_non_exhaustive()
    }
}
