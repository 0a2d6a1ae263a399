//! Erases the type of a service, so that the test is compiled once rather than for each service.

use super::Check;
use super::generator::short_name;
use super::methods::AllMethods;
use crate::command::{Action, Command, Outcome};
use crate::context::microseconds;
use crate::header::Program;
use crate::migration::{MigrationResult, migrate, migrate_on_trial};
use crate::service::{NoResult, Reply, Service};
use crate::service_store::ServiceStore;
use crate::state::{Kind, Records, WriteSnapshot};
use crate::timers::{first_due, try_timers};
use little_raft_cluster::StoreResult;
use std::any::type_name;
use std::cell::RefCell;
use std::fs;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::Path;
use tempfile::TempDir;

/// Applies an action to a real [`ServiceStore`].
pub(crate) type Apply = Box<dyn FnMut(&Action<'_>) -> StoreResult<Outcome>>;

/// A service under test.
pub(crate) trait AnyService: Sync {
    /// Its name, without its module.
    fn name(&self) -> String;
    fn methods(&self) -> &AllMethods;
    /// The latest version that it supports.
    fn version(&self) -> u32;
    fn unchecked_fields(&self) -> &'static [&'static str];
    fn is_durable(&self) -> bool;
    fn create(&self) -> Box<dyn AnyState>;
    fn load(&self, from: &mut dyn Read) -> StoreResult<Box<dyn AnyState>>;
    fn program(&self) -> Program;
    fn open_store(&self, dir: &Path) -> io::Result<Apply>;
}

/// See [`Service`] and [`Kind`].
pub(crate) trait AnyState {
    fn apply(&mut self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult>;
    fn query(&self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult>;
    /// Migrates to these versions. A leader first tries the migration, and undoes it again.
    fn migrate(&mut self, versions: RangeInclusive<u32>, is_leader: bool) -> MigrationResult;
    /// In microseconds since 1970.
    fn next_timer(&self) -> Option<u64>;
    /// See [`try_timers`].
    fn call_timers(&mut self, known: &[&'static str]) -> Result<Vec<&'static str>, String>;
    /// Takes a checkpoint first.
    fn snapshot(&self) -> StoreResult<WriteSnapshot>;
    fn describe(&self) -> String;
    fn digest(&self) -> Option<u64>;
    fn checkpoint(&self, records: &Records) -> StoreResult<()>;
    /// Opens a durable state and its records as the next process would. The current one is either
    /// killed, or drops the state first.
    fn reopen(self: Box<Self>, is_killed: bool) -> StoreResult<(Box<dyn AnyState>, Records)>;
}

impl<S: Service> AnyService for Check<S> {
    fn name(&self) -> String {
        short_name(type_name::<S>())
    }

    fn methods(&self) -> &AllMethods {
        &self.methods
    }

    fn version(&self) -> u32 {
        S::VERSION
    }

    fn unchecked_fields(&self) -> &'static [&'static str] {
        S::UNCHECKED_FIELDS
    }

    fn is_durable(&self) -> bool {
        S::Kind::IS_DURABLE
    }

    fn create(&self) -> Box<dyn AnyState> {
        let held = Held::<S>::new(S::Kind::open);
        Box::new(held.unwrap_or_else(|error| panic!("it cannot be opened: {error}")))
    }

    fn load(&self, from: &mut dyn Read) -> StoreResult<Box<dyn AnyState>> {
        Ok(Box::new(Held::<S>::new(|dir| S::Kind::load(dir, from, S::UNCHECKED_FIELDS))?))
    }

    fn program(&self) -> Program {
        Program::of::<S>()
    }

    fn open_store(&self, dir: &Path) -> io::Result<Apply> {
        let mut store = ServiceStore::<S>::open(dir)?;
        Ok(Box::new(move |action| store.execute(Command::new(action), 1)))
    }
}

/// A state outside of a node. A durable one gets a temporary directory.
struct Held<S> {
    /// Inspecting a durable state takes a checkpoint, which needs `&mut`.
    state: RefCell<S>,
    dir: Option<TempDir>,
}

impl<S: Service> Held<S> {
    fn new(make: impl FnOnce(&Path) -> StoreResult<S>) -> StoreResult<Held<S>> {
        let dir = S::Kind::IS_DURABLE.then(TempDir::new).transpose()?;
        let state = make(dir.as_ref().map_or(Path::new(""), TempDir::path))?;
        Ok(Held { state: RefCell::new(state), dir })
    }
}

impl<S: Service> AnyState for Held<S> {
    fn apply(&mut self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult> {
        self.state.get_mut().apply(method, arguments)
    }

    fn query(&self, method: &str, arguments: &[u8]) -> Result<Box<dyn Reply>, NoResult> {
        self.state.borrow().query(method, arguments)
    }

    fn migrate(&mut self, versions: RangeInclusive<u32>, is_leader: bool) -> MigrationResult {
        // An `or_stop` of an earlier run on this thread must not be blamed on the migration.
        crate::context::take_failure();
        if is_leader && S::MIGRATE.is_some() {
            let trial = self
                .checkpoint(&Records::new())
                .and_then(|()| migrate_on_trial(self.state.get_mut(), versions.clone()));
            trial.map_err(|error| error.to_string())??;
        }
        migrate(self.state.get_mut(), versions)
    }

    fn next_timer(&self) -> Option<u64> {
        first_due(&*self.state.borrow(), S::TIMERS).ok()?.map(|(time, _)| microseconds(time))
    }

    fn call_timers(&mut self, known: &[&'static str]) -> Result<Vec<&'static str>, String> {
        try_timers(self.state.get_mut(), known)
    }

    fn snapshot(&self) -> StoreResult<WriteSnapshot> {
        self.checkpoint(&Records::new())?;
        S::Kind::snapshot(&self.state.borrow())
    }

    fn describe(&self) -> String {
        S::Kind::describe(&self.state.borrow())
    }

    fn digest(&self) -> Option<u64> {
        S::Kind::digest_for_tests(&self.state.borrow())
    }

    fn checkpoint(&self, records: &Records) -> StoreResult<()> {
        S::Kind::checkpoint(&mut self.state.borrow_mut(), records)
    }

    fn reopen(self: Box<Self>, is_killed: bool) -> StoreResult<(Box<dyn AnyState>, Records)> {
        let Held { state, dir } = *self;
        let _still_open = is_killed.then_some(state);
        let old = dir.ok_or("a state in memory cannot be opened again")?;
        let held = Held::<S>::new(|dir| {
            copy_dir(old.path(), dir)?;
            S::Kind::open(dir)
        })?;
        let records = S::Kind::records(&held.state.borrow())?;
        Ok((Box::new(held), records))
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}
