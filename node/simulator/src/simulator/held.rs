//! A state of either kind outside of a node. A durable one gets a temporary directory.

use little_raft_node::service::{Capture, Storable};
use little_raft_node::{Records, copy_dir};
use little_raft_node_logic::simulation;
use std::cell::RefCell;
use std::io::{self, Read};
use std::path::Path;
use tempfile::TempDir;

pub(crate) struct Held<S> {
    /// Inspecting a durable state takes a checkpoint, which needs `&mut`.
    pub(crate) state: RefCell<S>,
    dir: Option<TempDir>,
}

impl<S: Storable> Held<S> {
    fn new(make: impl FnOnce(&Path) -> io::Result<S>) -> io::Result<Held<S>> {
        let dir = S::KIND.is_durable.then(TempDir::new).transpose()?;
        let state = make(dir.as_ref().map_or(Path::new(""), TempDir::path))?;
        Ok(Held { state: RefCell::new(state), dir })
    }

    pub(crate) fn create() -> Held<S> {
        Held::new(S::KIND.open).unwrap_or_else(|error| panic!("it cannot be opened: {error}"))
    }

    pub(crate) fn load(from: &mut dyn Read) -> io::Result<Held<S>> {
        Held::new(|dir| (S::KIND.load)(dir, from))
    }

    /// A copy of a state in memory.
    pub(crate) fn view(&self) -> io::Result<Held<S>> {
        Held::new(|_| (S::KIND.view)(&self.state.borrow()))
    }

    pub(crate) fn checkpoint(&self, changed: &Records, removed: &[Vec<u8>]) -> io::Result<()> {
        (S::KIND.checkpoint)(&mut self.state.borrow_mut(), changed, removed)
    }

    pub(crate) fn capture(&self, as_ron: bool) -> Capture {
        match self.checkpoint(&Records::new(), &[]) {
            Ok(()) => (S::KIND.capture)(&self.state.borrow(), as_ron),
            Err(error) => Box::new(|_| Err(error)),
        }
    }

    /// The state as text, to show it. Empty if it cannot be serialized.
    pub(crate) fn text(&self) -> Vec<u8> {
        simulation::text(self.capture(true))
    }

    /// Reopens a durable state and its node's records as the next process would. The current
    /// process is either killed, or drops the state first.
    pub(crate) fn reopen(self, is_killed: bool) -> io::Result<(Held<S>, Records)> {
        let Held { state, dir } = self;
        let _still_open = is_killed.then_some(state);
        let old = dir.as_ref().map_or(Path::new(""), TempDir::path);
        let held = Held::new(|dir| copy_dir(old, dir).and_then(|()| (S::KIND.open)(dir)))?;
        let records = (S::KIND.records)(&held.state.borrow())?;
        Ok((held, records))
    }
}
