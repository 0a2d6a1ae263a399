//! The trait through which a node calls the user's methods by name.

use crate::codec::values::{as_bytes, or_failed, pack, read_back, unpack, value_digest};
use crate::fsm::context::record_digest;
use crate::fsm::state::{Storable, StoreResult};
use crate::proto::handshake::VERSIONS;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::SystemTime;

/// A state with `#[replicated]` methods. Use this as a bound in code that works with any such
/// state.
///
/// Only `#[replicated]` implements it. Apart from `Client`, its items may change in any release.
pub trait Service: Storable {
    /// The names of the methods that change the state.
    ///
    /// If this version of your program adds a method, clients can call it as soon as every node in
    /// the cluster runs a version that has it.
    #[doc(hidden)]
    const COMMANDS: &'static [&'static str];

    /// The names of the methods that only read. A new one also has to wait for all nodes, because
    /// it may depend on a migration. A read that is not listed here can be called at any time.
    #[doc(hidden)]
    const QUERIES: &'static [&'static str] = &[];

    /// The highest cluster version that the methods support; see
    /// [`version`](crate::fsm::context::version). Increase it in steps of one.
    #[doc(hidden)]
    const VERSION: u32 = 1;

    /// Migrates the data when the cluster raises its version. See the guide (`guide::upgrading`).
    #[doc(hidden)]
    const MIGRATE: Option<Migrate<Self>> = None;

    /// The client with typed methods.
    ///
    /// It must implement `Connect`. Code that is generic over services says so with the bound
    /// `S: Service<Client: Connect>`.
    type Client;

    /// One checksum for each cluster version, starting with version 1, which covers the migrations
    /// that lead to that version. The list is empty unless the migrations are data, such as SQL.
    ///
    /// Two builds may both have version 2, but disagree about what it is, because somebody
    /// corrected the migration in between. With checksums, the cluster waits until all nodes have
    /// the same one.
    #[doc(hidden)]
    fn migration_checksums() -> Vec<u32> {
        Vec::new()
    }

    /// Calls a method that changes the state, and appends what it returns to `reply`. Use
    /// [`decode`] and [`answer`].
    ///
    /// This runs on every node, in the same order, so its outcome must depend only on the state and
    /// the arguments. Don't use random numbers, files or the clock (use
    /// [`now`](crate::fsm::context::now) instead).
    ///
    /// # Errors
    /// If there is no such method, or the arguments cannot be decoded. The state must be left
    /// unchanged in that case.
    #[doc(hidden)]
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult>;

    /// Checks that the arguments of a write can be decoded. The leader calls this before a call
    /// enters the log, because a node that cannot decode a call in its log has to stop.
    ///
    /// # Errors
    /// If there is no such method, or if [`apply`](Self::apply) would fail to decode the arguments.
    #[doc(hidden)]
    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult>;

    /// Calls a method that only reads the state, and appends what it returns to `reply`.
    ///
    /// # Errors
    /// If there is no such method, the arguments cannot be decoded, or the method is waiting for
    /// something.
    #[doc(hidden)]
    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult>;

    /// Returns when the next timer is due, and the name of the method that the cluster should call
    /// then. That method must be one of [`COMMANDS`](Self::COMMANDS), and take no arguments. Every
    /// node calls this for every log entry, so it should be fast.
    ///
    /// Skip the methods for which `is_enabled` is false, because some nodes don't have them yet.
    #[doc(hidden)]
    fn next_timer(&self, _is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        None
    }

    /// Lists all methods with their types. Tests need this to call them with random arguments.
    #[doc(hidden)]
    fn list_methods(_methods: &mut impl Methods) {}
}

/// Migrates a state from `version - 1` to `version`, which is at least 2. It must be deterministic.
/// If it fails or panics, the cluster stays at its old version, and whatever the function changed
/// is undone.
pub type Migrate<S> = fn(state: &mut S, version: u32) -> StoreResult<()>;

/// The prefix of every capability that stands for a cluster version.
const VERSION_PREFIX: &str = "cluster version ";
/// The prefix of every capability that stands for a version of our own protocol. A release may only
/// write new kinds of entries and files once the log has enabled the version that introduces them.
pub(crate) const PROTOCOL_PREFIX: &str = "protocol version ";

/// Everything that a program supports: its methods, and every cluster version and protocol version
/// up to its own.
pub(crate) fn capabilities<S: Service>() -> BTreeSet<String> {
    let commands = S::COMMANDS.iter().map(ToString::to_string);
    let queries = S::QUERIES.iter().map(|method| query_capability(method));
    let checksums = S::migration_checksums();
    let versions = (1..=S::VERSION).map(|version| match checksums.get(version as usize - 1) {
        Some(checksum) => format!("{VERSION_PREFIX}{version} (checksum {checksum:08x})"),
        None => format!("{VERSION_PREFIX}{version}"),
    });
    let protocols = (1..=VERSIONS.newest).map(|version| format!("{PROTOCOL_PREFIX}{version}"));
    commands.chain(queries).chain(versions).chain(protocols).collect()
}

/// The capability for a query. It differs from the capability for a command with the same name,
/// because a later release may turn the query into a command.
pub(crate) fn query_capability(method: &str) -> String {
    format!("{method}(&self)")
}

/// The highest cluster version that these capabilities reach without a gap. We stop at a gap
/// because migrations run in order, so a version is useless without the ones before it.
pub(crate) fn version_in(capabilities: &BTreeSet<String>) -> u32 {
    let versions: BTreeSet<u32> = capabilities.iter().filter_map(|it| version_of(it)).collect();
    (2..).take_while(|version| versions.contains(version)).last().unwrap_or(1)
}

/// The cluster version that a capability stands for, or `None` if it stands for anything else.
pub(crate) fn version_of(capability: &str) -> Option<u32> {
    capability.strip_prefix(VERSION_PREFIX)?.split(' ').next()?.parse().ok()
}

/// If `capability` is a cluster version that `others` has with a different checksum, returns that
/// version.
pub(crate) fn differing_migration(others: &BTreeSet<String>, capability: &str) -> Option<u32> {
    let version = version_of(capability)?;
    others.iter().any(|it| it != capability && version_of(it) == Some(version)).then_some(version)
}

/// Receives the methods of a [`Service`], one by one. `Arguments` is the tuple of a method's
/// arguments.
pub trait Methods {
    /// A method that changes the state.
    fn command<Arguments, Reply>(&mut self, name: &'static str)
    where
        Arguments: Serialize + Deserialize<'static>,
        Reply: Serialize + DeserializeOwned;

    /// A method that only reads the state.
    fn query<Arguments, Reply>(&mut self, name: &'static str)
    where
        Arguments: Serialize + Deserialize<'static>,
        Reply: Serialize + DeserializeOwned;

    /// A timer method, which the cluster calls by itself.
    fn timer(&mut self, _name: &'static str) {}
}

/// Why a method did not produce a result.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NoResult {
    /// There is no method with this name.
    Method,
    /// The arguments don't match the method. The text says why.
    Arguments(String),
    /// The method is a blocking query that is waiting for the state to change. It will be called
    /// again after each change.
    NotYet,
}

/// Decodes the arguments of a method.
///
/// # Errors
/// If the bytes are not a value of this type.
pub fn decode<'a, A: Deserialize<'a>>(arguments: &'a [u8]) -> Result<A, NoResult> {
    unpack(arguments).map_err(NoResult::Arguments)
}

/// Encodes a method's result, and appends it to `reply`.
pub fn answer<R: Serialize + DeserializeOwned>(result: &R, reply: &mut Vec<u8>) {
    record_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<R>(bytes))));
}

/// Like [`answer`], but encodes a `Vec<u8>` as one binary string rather than as a list of numbers.
pub fn answer_bytes(result: &[u8], reply: &mut Vec<u8>) {
    let result = as_bytes(result);
    record_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<&serde_bytes::Bytes>(bytes))));
}
