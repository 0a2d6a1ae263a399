//! What we put into the log, and what a caller gets back for it.

use crate::context::Seed;
use crate::error::CallError;
use crate::header::{Program, encode};
use crate::keys::Key;
use crate::service::Reply;
use little_raft_cluster::store::{Bytes, CodecError, Encode};
use serde::{Deserialize, Serialize};

/// An encoded `Action`.
#[derive(Clone, Debug)]
pub struct Command(Bytes);

/// A later release may only add variants, at the end. An earlier release becomes outdated when it
/// meets such a variant.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Action<'a> {
    /// The leader puts a stamp in front of each entry. The stamp is `None` if the leader does not
    /// know the time.
    Stamp(Option<Stamp>),
    Call {
        method: &'a str,
        #[serde(with = "serde_bytes")]
        arguments: &'a [u8],
        key: Option<Key<'a>>,
    },
    /// Only serves to get a stamp into the log.
    Tick,
    /// Sets the cluster time back, unless another reset has been applied since this command was
    /// created.
    ResetTime(Stamp),
    /// A step of an upgrade. `after` is the value of `Header::steps` that the proposer saw.
    Upgrade { after: u64, step: Step },
    /// An operator's statement, for the state's console.
    Statement(&'a str),
    /// A `Stamp` with a new seed for random numbers. It needs version 2 of the rules or later.
    SeededStamp(Option<Stamp>, Seed),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// In microseconds since 1970.
    pub(crate) time: u64,
    /// See `Header::era`. A stamp from before a reset must not bring the old time back.
    pub(crate) era: u64,
}

/// `upgrade.rs` explains these steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    Prepare {
        runner: u64,
    },
    Enable(Program),
    Fail(String),
    /// Ends a trial, or forgets a failure, so that the leader begins again.
    Reset,
    /// Switches to a newer version of the rules. `seed` is used until the next `SeededStamp`.
    RaiseRules {
        rules: u32,
        seed: Seed,
    },
}

/// What has become of a command.
pub enum Outcome {
    /// The command was not a call, and has been applied.
    Applied,
    /// What the method has returned.
    Returned(Box<dyn Reply>),
    /// The encoded result of an earlier call with the same key.
    Remembered(Bytes),
    /// The call has no result.
    Failed(CallError),
    /// The command had no effect, because the state is new or frozen, or because the time is
    /// unknown.
    TooEarly,
    /// The command had no effect, because its key is new, and its caller had no room for new keys.
    NoRoomForKey,
}

impl Command {
    pub(crate) fn new(action: &Action<'_>) -> Command {
        Command(encode(action).into())
    }

    /// For the simulator: the method, the arguments and the key, if this is a call.
    pub fn as_call(&self) -> Option<(&str, &[u8], Option<&str>)> {
        let Action::Call { method, arguments, key } = self.action().ok()? else { return None };
        Some((method, arguments, key.map(|key| key.text)))
    }

    pub(crate) fn action(&self) -> Result<Action<'_>, impl std::error::Error + use<>> {
        let Command(bytes) = self;
        postcard::from_bytes(bytes)
    }
}

impl Encode for Command {
    fn encode(self) -> Result<Bytes, CodecError> {
        let Command(bytes) = self;
        Ok(bytes)
    }

    fn decode(bytes: &Bytes, _: &[&str]) -> Result<Command, CodecError> {
        Ok(Command(bytes.clone()))
    }
}
