//! The replicated state, and its methods, which are called by name.

use crate::codec::values::{as_bytes, or_failed, pack, read_back, unpack, value_digest};
use crate::fsm::context::record_digest;
use crate::fsm::state::{Storable, StoreResult};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::SystemTime;

/// A state with methods that can be called from anywhere. `#[replicated]` writes this.
///
/// Without the attribute, implement it for a type of your own. The methods need not exist as
/// methods of the type: a service may as well interpret their names.
pub trait Service: Storable {
    /// The names of the methods that change the state.
    ///
    /// A method that is new in this version of your program can be called as soon as each node of
    /// the cluster runs a version that has it.
    const COMMANDS: &'static [&'static str];

    /// The names of the methods that only read. A new one waits for all nodes too, because it may
    /// depend on a migration. A method that is not listed here can be called at any time.
    const QUERIES: &'static [&'static str] = &[];

    /// The latest cluster version that the methods have, see [`version`](crate::fsm::context::version). Count in
    /// steps of one.
    const VERSION: u32 = 1;

    /// Changes the data when the cluster raises its version. See the guide (`guide::upgrading`).
    const MIGRATE: Option<Migrate<Self>> = None;

    /// The client with typed methods. Without the attribute, this can be `Client`.
    ///
    /// It must implement `Connect`. Code that is generic over services says so with the bound
    /// `S: Service<Client: Connect>`.
    type Client;

    /// A checksum for each cluster version from 1 on, of the migrations that lead to it. It is empty
    /// unless the migrations are data, such as SQL.
    ///
    /// Two builds may both have version 2, but disagree about what it is, because somebody corrected
    /// the migration in between. With checksums, the cluster waits until all nodes have the same one.
    fn migration_checksums() -> Vec<u32> {
        Vec::new()
    }

    /// Calls a method that changes the state, and appends what it returns to `reply`. Use
    /// [`decode`] and [`answer`].
    ///
    /// It runs on every node, in the same order. So its result must depend on nothing but the state
    /// and the arguments: no clock (use [`now`](crate::fsm::context::now)), no random numbers, no files.
    ///
    /// # Errors
    /// If there is no such method, or the arguments cannot be read. The state is unchanged then.
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult>;

    /// Looks whether the arguments of a method that changes the state can be read. The leader does
    /// this before a call enters the log, because a node that cannot read a call in its log has to
    /// stop.
    ///
    /// # Errors
    /// If there is no such method, or [`apply`](Self::apply) could not read the arguments.
    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult>;

    /// Calls a method that only reads the state, and appends what it returns to `reply`.
    ///
    /// # Errors
    /// If there is no such method, the arguments cannot be read, or the method waits for something.
    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult>;

    /// The next time at which the cluster calls a method by itself, and the name of that method,
    /// which is one of [`COMMANDS`](Self::COMMANDS) and takes no arguments. Every node asks for
    /// this at each entry of the log, so it should be fast.
    ///
    /// Leave out the methods for which `is_enabled` is false: some nodes do not have them yet.
    fn next_timer(&self, _is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        None
    }

    /// Lists all methods with their types. Tests need this to call them with random arguments.
    fn list_methods(_methods: &mut impl Methods) {}
}

/// Takes a state from the cluster version before `version` to `version`, which is 2 or more. It
/// must be deterministic. After an error or a panic, the cluster stays at its old version, and
/// whatever the function had changed is undone.
pub type Migrate<S> = fn(state: &mut S, version: u32) -> StoreResult<()>;

/// How the capability of a program that has a certain cluster version begins.
const VERSION_PREFIX: &str = "cluster version ";

/// What a program can do: its methods, and each cluster version up to its own.
pub(crate) fn capabilities<S: Service>() -> BTreeSet<String> {
    let commands = S::COMMANDS.iter().map(ToString::to_string);
    let queries = S::QUERIES.iter().map(|method| query_capability(method));
    let checksums = S::migration_checksums();
    let versions = (1..=S::VERSION).map(|version| match checksums.get(version as usize - 1) {
        Some(checksum) => format!("{VERSION_PREFIX}{version} (checksum {checksum:08x})"),
        None => format!("{VERSION_PREFIX}{version}"),
    });
    commands.chain(queries).chain(versions).collect()
}

/// The capability of a program that has this query. It differs from that of a command with the same
/// name, which a later release may turn the query into.
pub(crate) fn query_capability(method: &str) -> String {
    format!("{method}(&self)")
}

/// The highest cluster version among these capabilities.
pub(crate) fn version_in(capabilities: &BTreeSet<String>) -> u32 {
    let versions: BTreeSet<u32> = capabilities.iter().filter_map(|it| version_of(it)).collect();
    (2..).take_while(|version| versions.contains(version)).last().unwrap_or(1)
}

/// The cluster version that a capability stands for, or `None` if it stands for a method.
pub(crate) fn version_of(capability: &str) -> Option<u32> {
    capability.strip_prefix(VERSION_PREFIX)?.split(' ').next()?.parse().ok()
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

    /// A method that the cluster calls by itself.
    fn timer(&mut self, _name: &'static str) {}
}

/// Why a method has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoResult {
    /// There is no method of this name.
    Method,
    /// The arguments are not those of the method. The text says why.
    Arguments(String),
    /// The method only reads, and waits for a change of the state. It is called again after each
    /// one.
    NotYet,
}

/// Reads the arguments of a method.
///
/// # Errors
/// If they are not of this type.
pub fn decode<'a, A: Deserialize<'a>>(arguments: &'a [u8]) -> Result<A, NoResult> {
    unpack(arguments).map_err(NoResult::Arguments)
}

/// Appends what a method returns to its reply.
pub fn answer<R: Serialize + DeserializeOwned>(result: &R, reply: &mut Vec<u8>) {
    record_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<R>(bytes))));
}

/// The same for a result that is a `Vec<u8>`, which is serialized in one piece.
pub fn answer_bytes(result: &[u8], reply: &mut Vec<u8>) {
    let result = as_bytes(result);
    record_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<&serde_bytes::Bytes>(bytes))));
}
