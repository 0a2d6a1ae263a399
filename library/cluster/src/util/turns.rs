//! A queue in which threads take turns. A thread that must not block can keep its place and ask again.

use little_raft_system::sync::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

#[derive(Default)]
pub(crate) struct Turns {
    tickets: Mutex<BTreeSet<u64>>,
    changed: Condvar,
}

/// A place in the queue. Dropping it ends the turn, or gives the place up.
pub(crate) struct Turn {
    turns: Arc<Turns>,
    ticket: u64,
}

impl Turns {
    pub(crate) fn join(self: &Arc<Turns>) -> Turn {
        let mut tickets = self.tickets.lock();
        let ticket = tickets.last().map_or(0, |last| last + 1);
        tickets.insert(ticket);
        Turn { turns: self.clone(), ticket }
    }
}

impl Turn {
    pub(crate) fn has_come(&self) -> bool {
        self.turns.tickets.lock().first() == Some(&self.ticket)
    }

    /// Returns whether the turn has come by the deadline.
    pub(crate) fn wait_until(&self, deadline: Instant) -> bool {
        let is_behind = |tickets: &BTreeSet<u64>| tickets.first() != Some(&self.ticket);
        let mut tickets = self.turns.tickets.lock();
        self.turns.changed.wait_while(&mut tickets, Some(deadline), is_behind);
        !is_behind(&tickets)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.tickets.lock().remove(&self.ticket);
        self.turns.changed.notify_all();
    }
}
