//! Hides the type of a service. So the simulator is compiled once, and not for each service.

use super::Check;
use super::draw::short_name;
use super::methods::{AllMethods, Call};
use crate::node::Binary;
use little_raft_node::simulation;
use little_raft_node::{Capture, NoResult, Service};
use std::any::type_name;
use std::io::{Read, Result};

/// A service that is tested.
pub(crate) trait AnyService: Sync {
    /// Its name, without its module.
    fn name(&self) -> String;
    fn methods(&self) -> &AllMethods;
    /// The latest version of the rules.
    fn version(&self) -> u32;
    /// Whether a node with this program can do a call.
    fn accepts(&self, call: &Call) -> bool;
    fn create(&self) -> Box<dyn AnyState>;
    fn load(&self, from: &mut dyn Read) -> Result<Box<dyn AnyState>>;
    fn binary(&self) -> Binary;
}

/// See [`Service`].
pub(crate) trait AnyState {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult>;
    fn query(
        &self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult>;
    /// See [`simulation::try_timers`].
    fn call_timers(
        &mut self, known: &[&'static str],
    ) -> std::result::Result<Vec<&'static str>, String>;
    fn capture(&self) -> Capture;
    /// The state as text, if it has such a format.
    fn text(&self) -> Vec<u8>;
    /// See [`State::digest`](little_raft_node::State::digest).
    fn digest(&self) -> Option<u64>;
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

    fn create(&self) -> Box<dyn AnyState> {
        Box::new(S::create())
    }

    fn load(&self, from: &mut dyn Read) -> Result<Box<dyn AnyState>> {
        Ok(Box::new(S::load(from)?))
    }

    fn binary(&self) -> Binary {
        Binary::of::<S>()
    }
}

impl<S: Service> AnyState for S {
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult> {
        Service::apply(self, method, arguments, reply)
    }

    fn query(
        &self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> std::result::Result<(), NoResult> {
        Service::query(self, method, arguments, reply)
    }

    fn call_timers(
        &mut self, known: &[&'static str],
    ) -> std::result::Result<Vec<&'static str>, String> {
        simulation::try_timers(self, known)
    }

    fn capture(&self) -> Capture {
        little_raft_node::State::capture(self)
    }

    fn text(&self) -> Vec<u8> {
        simulation::text(self)
    }

    fn digest(&self) -> Option<u64> {
        little_raft_node::State::digest(self)
    }
}
