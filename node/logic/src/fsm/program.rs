//! The user's service with its type erased.
//!
//! A node only needs the type of the state in order to call its methods. If the applier and the
//! runtime were generic over it, they would be compiled again for each replicated struct. So we
//! hide the type behind a trait object here, at the price of a virtual call for each command.

use crate::fsm::migration::{migrate, migrate_on_trial};
use crate::fsm::service::{NoResult, Service, capabilities};
use crate::fsm::state::{Capture, Records, StoreResult};
use std::any::Any;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::SystemTime;

/// What a node knows about the user's program, including how to open and load its state.
#[derive(Clone, Debug)]
pub struct Program {
    /// See [`Service::COMMANDS`].
    pub commands: &'static [&'static str],
    /// Whether the state keeps its own data on disk.
    pub is_durable: bool,
    try_load: fn(&mut dyn Read) -> io::Result<()>,
    pub(crate) queries: &'static [&'static str],
    pub(crate) version: u32,
    pub(crate) has_migration: bool,
    /// The methods, cluster versions and protocol versions that the program supports.
    pub capabilities: BTreeSet<String>,
    pub(crate) engine: Option<&'static str>,
    pub(crate) unpack: fn(&mut dyn Read, &Path) -> StoreResult<()>,
    pub(crate) check: fn(method: &str, arguments: &[u8]) -> Result<(), NoResult>,
    pub(crate) open: fn(&Path) -> io::Result<Box<dyn AnyState>>,
    pub(crate) load: fn(&Path, &mut dyn Read) -> io::Result<Box<dyn AnyState>>,
}

impl Program {
    /// Describes the program that replicates the service `S`.
    pub fn of<S: Service>() -> Program {
        Program {
            commands: S::COMMANDS,
            is_durable: S::KIND.is_durable,
            try_load: S::KIND.try_load,
            queries: S::QUERIES,
            version: S::VERSION,
            has_migration: S::MIGRATE.is_some(),
            capabilities: capabilities::<S>(),
            engine: (S::KIND.engine)(),
            unpack: S::KIND.unpack,
            check: S::check,
            open: |dir| Ok(Box::new((S::KIND.open)(dir)?)),
            load: |dir, from| Ok(Box::new((S::KIND.load)(dir, from)?)),
        }
    }

    /// Checks that the user's part of a snapshot can be loaded, and comes back unchanged.
    pub(super) fn try_load(&self, from: &mut dyn Read) -> io::Result<()> {
        catch_unwind(AssertUnwindSafe(|| (self.try_load)(from))).unwrap_or_else(|_| {
            Err(io::Error::other("the state panicked while it was being loaded"))
        })
    }
}

/// The methods of [`Service`], [`InMemory`](super::state::InMemory) and
/// [`Durable`](super::state::Durable), for a state of any type.
pub(crate) trait AnyState: Any + Send {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult>;
    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult>;
    fn next_timer(&self, is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)>;
    fn records(&self) -> io::Result<Records>;
    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> io::Result<()>;
    fn capture(&self, as_ron: bool) -> Capture;
    fn view(&self) -> io::Result<Box<dyn AnyState>>;
    fn migrate(&mut self, versions: RangeInclusive<u32>) -> Result<(), String>;
    fn migrate_on_trial(&mut self, versions: RangeInclusive<u32>)
    -> io::Result<Result<(), String>>;
    fn restored(&mut self);
    fn adopt(&mut self, file: &Path) -> StoreResult<u32>;
}

impl<S: Service> AnyState for S {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        Service::apply(self, method, arguments, reply)
    }

    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        Service::query(self, method, arguments, reply)
    }

    fn next_timer(&self, is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        Service::next_timer(self, is_enabled)
    }

    fn records(&self) -> io::Result<Records> {
        (S::KIND.records)(self)
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> io::Result<()> {
        (S::KIND.checkpoint)(self, changed, removed)
    }

    fn capture(&self, as_ron: bool) -> Capture {
        (S::KIND.capture)(self, as_ron)
    }

    fn view(&self) -> io::Result<Box<dyn AnyState>> {
        Ok(Box::new((S::KIND.view)(self)?))
    }

    fn migrate(&mut self, versions: RangeInclusive<u32>) -> Result<(), String> {
        migrate(self, versions)
    }

    fn migrate_on_trial(
        &mut self, versions: RangeInclusive<u32>,
    ) -> io::Result<Result<(), String>> {
        migrate_on_trial(self, versions)
    }

    fn restored(&mut self) {
        (S::KIND.restored)(self);
    }

    fn adopt(&mut self, file: &Path) -> StoreResult<u32> {
        (S::KIND.adopt)(self, file)
    }
}
