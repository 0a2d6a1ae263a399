//! Erases the type of a service, so that the simulator is compiled once rather than per service.

use crate::Check;
use crate::generator::short_name;
use crate::methods::{AllMethods, Call};
use crate::simulator::Binary;
use crate::simulator::held::Held;
use little_raft_node::service::{Capture, NoResult};
use little_raft_node::{Records, Service};
use little_raft_node_logic::fsm::machine::check_host_failure;
use little_raft_node_logic::simulation::{self, Program};
use std::any::type_name;
use std::io::{Read, Result};
use std::ops::RangeInclusive;

/// A service under test.
pub(crate) trait AnyService: Sync {
    /// Its name, without its module.
    fn name(&self) -> String;
    fn methods(&self) -> &AllMethods;
    /// The latest version that it supports.
    fn version(&self) -> u32;
    /// Whether a node with this program can execute `call`.
    fn accepts(&self, call: &Call) -> bool;
    fn is_durable(&self) -> bool;
    fn create(&self) -> Box<dyn AnyState>;
    fn load(&self, from: &mut dyn Read) -> Result<Box<dyn AnyState>>;
    fn binary(&self) -> Binary;
    fn program(&self) -> Program;
}

/// See [`Service`].
pub(crate) trait AnyState {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult>;
    fn query(
        &self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult>;
    /// Migrates to these versions. A leader first tries the migration, and undoes it again.
    fn migrate(
        &mut self, versions: RangeInclusive<u32>, is_leader: bool,
    ) -> std::result::Result<(), String>;
    /// See [`simulation::try_timers`].
    fn call_timers(
        &mut self, known: &[&'static str],
    ) -> std::result::Result<Vec<&'static str>, String>;
    fn capture(&self) -> Capture;
    /// The state as text, if it has such a format.
    fn text(&self) -> Vec<u8>;
    /// See [`InMemory::digest`](little_raft_node::service::InMemory::digest).
    fn digest(&self) -> Option<u64>;
    fn checkpoint(&self, changed: &Records, removed: &[Vec<u8>]) -> Result<()>;
    /// See [`Held::reopen`].
    fn reopen(self: Box<Self>, is_killed: bool) -> Result<(Box<dyn AnyState>, Records)>;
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

    fn accepts(&self, call: &Call) -> bool {
        S::check(call.method.name, &call.arguments.bytes).is_ok()
    }

    fn is_durable(&self) -> bool {
        S::KIND.is_durable
    }

    fn create(&self) -> Box<dyn AnyState> {
        Box::new(Held::<S>::create())
    }

    fn load(&self, from: &mut dyn Read) -> Result<Box<dyn AnyState>> {
        Ok(Box::new(Held::<S>::load(from)?))
    }

    fn binary(&self) -> Binary {
        Binary::of::<S>()
    }

    fn program(&self) -> Program {
        Program::of::<S>()
    }
}

impl<S: Service> AnyState for Held<S> {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult> {
        self.state.get_mut().apply(method, arguments, reply)
    }

    fn query(
        &self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult> {
        self.state.borrow().query(method, arguments, reply)
    }

    fn migrate(
        &mut self, versions: RangeInclusive<u32>, is_leader: bool,
    ) -> std::result::Result<(), String> {
        // An `or_stop` of an earlier run on this thread must not be blamed on the migration.
        let _ = check_host_failure("", 0);
        if is_leader && S::MIGRATE.is_some() {
            let text = |error: std::io::Error| error.to_string();
            Held::checkpoint(self, &Records::new(), &[]).map_err(text)?;
            simulation::migrate_on_trial(self.state.get_mut(), versions.clone())
                .map_err(text)??;
        }
        simulation::migrate(self.state.get_mut(), versions)
    }

    fn call_timers(
        &mut self, known: &[&'static str],
    ) -> std::result::Result<Vec<&'static str>, String> {
        simulation::try_timers(self.state.get_mut(), known)
    }

    fn capture(&self) -> Capture {
        Held::capture(self, false)
    }

    fn text(&self) -> Vec<u8> {
        Held::text(self)
    }

    fn digest(&self) -> Option<u64> {
        (S::KIND.digest)(&self.state.borrow())
    }

    fn checkpoint(&self, changed: &Records, removed: &[Vec<u8>]) -> Result<()> {
        Held::checkpoint(self, changed, removed)
    }

    fn reopen(self: Box<Self>, is_killed: bool) -> Result<(Box<dyn AnyState>, Records)> {
        let (held, records) = Held::reopen(*self, is_killed)?;
        Ok((Box::new(held), records))
    }
}
