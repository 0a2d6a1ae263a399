//! The trait through which a node calls the user's methods by name.

use crate::state::{Kind, Options};
use little_raft_cluster::StoreResult;
use little_raft_cluster::store::CodecError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::time::SystemTime;

/// A state with `#[replicated]` methods. Use this as a bound in code that works with any such
/// state.
///
/// Only `#[replicated]` implements this trait. Apart from `Client`, its items may change in any
/// release.
pub trait Service: Sized + Send + 'static {
    /// The type with the same methods that [`Replicated::client`](crate::Replicated::client)
    /// returns.
    type Client;

    /// Whether the state is in memory or on disk.
    #[doc(hidden)]
    type Kind: Kind<Self>;

    /// The names of the methods that change the state.
    ///
    /// If this version of your program adds a method, clients can call it as soon as every node in
    /// the cluster runs a version that has it.
    #[doc(hidden)]
    const COMMANDS: &'static [&'static str];

    /// The names of the methods that only read. A new query also has to wait for all nodes, because
    /// it may depend on a migration.
    #[doc(hidden)]
    const QUERIES: &'static [&'static str];

    /// The [`COMMANDS`](Self::COMMANDS) that the cluster calls by itself.
    #[doc(hidden)]
    const TIMERS: &'static [&'static str];

    /// The [`TIMERS`](Self::TIMERS) that stop firing once this release is enabled.
    #[doc(hidden)]
    const RETIRED_TIMERS: &'static [&'static str] = &[];

    /// The highest cluster version that the methods support.
    #[doc(hidden)]
    const VERSION: u32 = 1;

    /// Migrates the data when the cluster raises its version.
    #[doc(hidden)]
    const MIGRATE: Option<Migrate<Self>> = None;

    /// See `State::UNCHECKED_FIELDS`.
    #[doc(hidden)]
    const UNCHECKED_FIELDS: &'static [&'static str] = &[];

    /// See `State::CLONES_ARE_INDEPENDENT`.
    #[doc(hidden)]
    const CLONES_ARE_INDEPENDENT: bool = false;

    /// Bundles `UNCHECKED_FIELDS` and `CLONES_ARE_INDEPENDENT`.
    #[doc(hidden)]
    const OPTIONS: Options = Options {
        unchecked: Self::UNCHECKED_FIELDS,
        clones_are_independent: Self::CLONES_ARE_INDEPENDENT,
    };

    /// One checksum for each cluster version, starting with version 1, which covers the migrations
    /// that lead to that version. The list is empty unless the migrations are data, such as SQL.
    ///
    /// Two builds may both have version 2, but disagree about what that version is, because
    /// somebody corrected the migration in between. With checksums, the cluster waits until all
    /// nodes have the same migration.
    #[doc(hidden)]
    fn migration_checksums() -> Vec<u32> {
        Vec::new()
    }

    /// Calls a method that changes the state. After an error, the state is unchanged.
    #[doc(hidden)]
    fn apply(&mut self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult>;

    /// Calls a method that only reads the state.
    #[doc(hidden)]
    fn query(&self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult>;

    /// When one of the [`TIMERS`](Self::TIMERS) is due. Every node calls this after every command,
    /// so it should be fast.
    #[doc(hidden)]
    fn due_time(&self, _timer: &str) -> Result<Option<SystemTime>, String> {
        Ok(None)
    }

    /// Calls one of the [`TIMERS`](Self::TIMERS).
    #[doc(hidden)]
    fn call_timer(&mut self, _timer: &str) -> Result<(), String> {
        Ok(())
    }

    /// Lists all methods with their types. Tests need this to call them with random arguments.
    #[doc(hidden)]
    fn list_methods(methods: &mut impl Methods);
}

/// Migrates a state from `version - 1` to `version`, which is at least 2. It must be deterministic.
/// If it fails or panics, the cluster stays at its old version, and whatever the function changed
/// is undone.
pub type Migrate<S> = fn(state: &mut S, version: u32) -> StoreResult<()>;

/// What a method has returned. A caller gets the value itself, but we have to store it for an
/// idempotency key.
pub trait Reply: Any + Send {
    /// Encodes the value.
    fn encode(&self) -> Result<Vec<u8>, CodecError>;
}

impl<R: Serialize + DeserializeOwned + Send + 'static> Reply for R {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        little_raft_codec::encode(self)
    }
}

/// Receives the methods of a [`Service`], one by one. `Arguments` is the tuple of a method's
/// arguments.
pub trait Methods {
    /// A method that changes the state.
    fn command<Arguments, Returned>(&mut self, name: &'static str)
    where
        Arguments: Serialize + DeserializeOwned,
        Returned: Serialize + DeserializeOwned;

    /// A method that only reads the state.
    fn query<Arguments, Returned>(&mut self, name: &'static str)
    where
        Arguments: Serialize + DeserializeOwned,
        Returned: Serialize + DeserializeOwned;

    /// A timer method, which the cluster calls by itself.
    fn timer(&mut self, name: &'static str);
}

/// Why a method did not produce a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoResult {
    /// There is no method with this name.
    Method,
    /// The arguments don't match the method.
    Arguments(CodecError),
    /// The method is a blocking query that is waiting for the state to change. It will be called
    /// again after each change.
    NotYet,
}

/// Decodes the arguments of a method.
pub fn decode<A: Serialize + DeserializeOwned>(
    arguments: &[u8], unchecked: &[&str],
) -> Result<A, NoResult> {
    little_raft_codec::decode(arguments, unchecked).map_err(NoResult::Arguments)
}
