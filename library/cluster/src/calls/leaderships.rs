//! Hands out the [`Leadership`] of each term in which this replica leads, and ends it.
//!
//! A leadership begins once the replica has applied the first entry of its term, because that entry
//! follows all that earlier leaders have committed (§5.4.2). It ends when the core steps down, and
//! never because of a clock. [`Writes`] keeps the writes that are tied to it out of all other terms.

use super::writes::Writes;
use crate::api::error::Error;
use crate::api::leadership::Leadership;
use crate::api::pending::{Pending, Waiters, Wakers};
use little_raft::{Index, LogId, Role, Status, Term};

#[derive(Default)]
pub(crate) struct Leaderships {
    /// The first entry of our term, while the core leads.
    first_entry: Option<LogId>,
    applied: Index,
    /// Only `Some` while we have applied `first_entry`.
    current: Option<Leadership>,
    /// The calls that wait for `current`.
    waiters: Waiters,
    /// Why the replica has stopped, once it has.
    stop: Option<Error>,
}

impl Leaderships {
    pub(crate) fn current(&self) -> Option<Leadership> {
        self.current.clone()
    }

    pub(crate) fn wait(&mut self) -> Pending<Leadership> {
        match self.stop.clone().map(Err).or(self.current().map(Ok)) {
            Some(result) => Pending::done(result),
            None => self.waiters.add(),
        }
    }

    /// Checks that `leadership` is our current one, and returns its term, which is the only term in
    /// which the write may enter the log.
    pub(crate) fn admit(&self, leadership: &Leadership) -> Result<Term, Error> {
        if self.current.as_ref().is_some_and(|current| current.is_same_as(leadership)) {
            Ok(leadership.term())
        } else if leadership.has_ended() {
            Err(Error::LeadershipEnded)
        } else {
            Err(Error::Invalid("the leadership belongs to another replica: submit there".into()))
        }
    }

    /// Begins or ends the leadership according to `status`. Call this before you send any write or
    /// read to the leader in `status`, so that an old leadership has ended by then.
    pub(crate) fn on_status(&mut self, status: &Status, writes: &mut Writes, wakers: &mut Wakers) {
        let first_entry = match status.role {
            Role::Leader { since, .. } if self.stop.is_none() => {
                Some(LogId { term: status.term, index: since })
            }
            _ => None,
        };
        if first_entry == self.first_entry {
            return;
        }
        self.first_entry = first_entry;
        if let Some(ended) = self.current.take() {
            ended.end(Ok(()), wakers);
            writes.on_leadership_ended(wakers);
        }
        self.on_applied(self.applied, wakers);
    }

    /// The state has all entries up to `index`, and may be read.
    pub(crate) fn on_applied(&mut self, index: Index, wakers: &mut Wakers) {
        self.applied = index;
        if let Some(first_entry) = self.first_entry
            && index >= first_entry.index
            && self.current.is_none()
        {
            let leadership = Leadership::new(first_entry.term);
            self.current = Some(leadership.clone());
            self.waiters.resolve_all(&Ok(leadership), wakers);
        }
    }

    /// Ends the leadership and all waits for one, because the replica has stopped. The caller still
    /// has to fail the open writes.
    pub(crate) fn on_stop(&mut self, error: &Error, wakers: &mut Wakers) {
        self.first_entry = None;
        if let Some(ended) = self.current.take() {
            ended.end(Err(error.clone()), wakers);
        }
        self.waiters.resolve_all::<Leadership>(&Err(error.clone()), wakers);
        self.stop = Some(error.clone());
    }
}
