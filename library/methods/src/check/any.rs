//! Erases the type of a service, so that the test is compiled once rather than for each service.

use super::Check;
use super::generator::short_name;
use super::methods::AllMethods;
use crate::command::{Action, Command, Outcome};
use crate::context::microseconds;
use crate::header::{Program, RULES};
use crate::migration::{MigrationResult, migrate, migrate_on_trial};
use crate::service::{NoResult, Reply, Service};
use crate::service_store::ServiceStore;
use crate::state::{Kind, Records, WriteSnapshot};
use crate::state_dir::StateDir;
use crate::timers::{first_due, try_timers};
use little_raft_cluster::store::Encoder;
use little_raft_cluster::{Position, StoreResult};
use std::any::type_name;
use std::cell::RefCell;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::path::Path;

/// Applies an action to a real [`ServiceStore`].
pub(crate) type Apply = Box<dyn FnMut(&Action<'_>) -> StoreResult<Outcome>>;

/// A service under test.
pub(crate) trait AnyService: Sync {
    /// The name of the service's type, without the module path.
    fn name(&self) -> String;
    fn methods(&self) -> &AllMethods;
    /// The latest cluster version that the service supports.
    fn version(&self) -> u32;
    fn unchecked_fields(&self) -> &'static [&'static str];
    fn is_durable(&self) -> bool;
    /// A state in memory ignores `dir`, and is always new.
    fn open(&self, dir: &Path) -> StoreResult<Box<dyn AnyState>>;
    fn program(&self) -> Program;
    fn open_store(&self, dir: &Path) -> io::Result<Apply>;
}

/// See [`Service`] and [`Kind`].
pub(crate) trait AnyState: Send {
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
    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()>;
    fn digest(&self) -> Option<u64>;
    /// Whether the state had no checkpoint when it was opened.
    fn is_new(&self) -> bool;
    /// Only a durable state keeps a position, which becomes a part of its next checkpoint.
    fn position(&self) -> Option<Position>;
    fn set_position(&mut self, position: Position);
    fn checkpoint(&self) -> StoreResult<()>;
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

    fn open(&self, dir: &Path) -> StoreResult<Box<dyn AnyState>> {
        let (state_dir, mut state) = StateDir::open_state::<S>(dir)?;
        S::Kind::raise_rules(&mut state, RULES)?;
        let record = S::Kind::records(&state)?.remove(POSITION);
        Ok(Box::new(Held {
            state: RefCell::new(state),
            state_dir,
            is_new: record.is_none(),
            position: record.and_then(|bytes| Position::from_bytes(&bytes).ok()),
        }))
    }

    fn program(&self) -> Program {
        Program::of::<S>()
    }

    fn open_store(&self, dir: &Path) -> io::Result<Apply> {
        let mut store = ServiceStore::<S>::open(dir)?;
        Ok(Box::new(move |action| store.execute(Command::new(action), 1)))
    }
}

/// A state outside of a node.
struct Held<S> {
    /// Inspecting a durable state takes a checkpoint, which needs `&mut`.
    state: RefCell<S>,
    /// `None` for a state in memory. This field must be dropped after `state`.
    state_dir: Option<StateDir>,
    is_new: bool,
    position: Option<Position>,
}

/// The key of the only record in our checkpoints.
const POSITION: &[u8] = b"position";

fn records(position: Option<Position>) -> Records {
    Records::from([(POSITION.into(), position.map(Position::to_bytes).unwrap_or_default())])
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
                .checkpoint()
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
        self.checkpoint()?;
        S::Kind::snapshot(&self.state.borrow(), S::OPTIONS, Encoder::Buffered)
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let records = || records(self.position);
        StateDir::load_state(self.state_dir.as_mut(), self.state.get_mut(), from, records)
    }

    fn digest(&self) -> Option<u64> {
        S::Kind::digest_for_tests(&self.state.borrow())
    }

    fn is_new(&self) -> bool {
        self.is_new
    }

    fn position(&self) -> Option<Position> {
        self.position
    }

    fn set_position(&mut self, position: Position) {
        self.position = S::Kind::IS_DURABLE.then_some(position);
    }

    fn checkpoint(&self) -> StoreResult<()> {
        S::Kind::checkpoint(&mut self.state.borrow_mut(), &records(self.position))
    }
}
