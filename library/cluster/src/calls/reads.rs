//! Linearizable reads at any replica (thesis §6.4).
//!
//! We ask the leader for a *read index*. It confirms with a quorum that it still leads, and answers
//! with an index that covers every write that was done before our request. Once we have applied
//! the log that far, our own state is recent enough.
//!
//! One request serves all reads that began before we sent it, but no later ones. If an answer does
//! not come, we simply send a new request.

use crate::api::config::Config;
use crate::api::error::Error;
use crate::api::pending::{Pending, Promise, Wakers, promise};
use crate::protocol::message::{Leadership, Output, PeerMessage, ReadRequestID};
use little_raft::Index;
use little_raft_system as system;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Roughly how much memory a waiting read takes.
const READ_BYTES: usize = 128;

pub(crate) struct Reads {
    /// Oldest first, so the reads that already have their read index are in front.
    waiting: VecDeque<Read>,
    /// The reads whose callers have brought an index along, by that index and a serial number.
    at_index: BTreeMap<(Index, u64), Read>,
    next_serial: u64,
    next_request: ReadRequestID,
    /// Whom we asked last, and when.
    asked: Option<(Leadership, Instant)>,
    /// The index up to which the local state is applied and may be read.
    applied: Index,
    /// Whether linearizable reads wait, because nobody has confirmed the local state.
    is_held: bool,
    max_reads: usize,
    retry_interval: Duration,
}

struct Read {
    promise: Promise,
    deadline: Instant,
    /// The number of the first request that we send after this read began.
    request: u64,
    /// Its read index, once the leader has answered.
    index: Option<Index>,
}

impl Reads {
    pub(crate) fn new(config: &Config) -> Reads {
        Reads {
            waiting: VecDeque::new(),
            at_index: BTreeMap::new(),
            next_serial: 0,
            next_request: ReadRequestID { incarnation: system::random(), number: 0 },
            asked: None,
            applied: 0,
            is_held: false,
            max_reads: config.max_pending_bytes.div_ceil(READ_BYTES),
            retry_interval: config.retry_interval(),
        }
    }

    /// The result resolves once the local state may be read.
    pub(crate) fn begin(&mut self, deadline: Instant) -> Result<Pending<()>, Error> {
        if self.waiting.len() >= self.max_reads {
            return Err(Error::Busy);
        }
        let (promise, pending) = promise();
        let request = self.next_request.number;
        self.waiting.push_back(Read { promise, deadline, request, index: None });
        Ok(pending)
    }

    /// The result resolves once the local state has got as far as `index`.
    pub(crate) fn begin_at(
        &mut self, index: Index, deadline: Instant, wakers: &mut Wakers,
    ) -> Result<Pending<()>, Error> {
        if self.at_index.len() >= self.max_reads {
            return Err(Error::Busy);
        }
        let (promise, pending) = promise();
        // Until we may be read at all, `applied` is 0.
        let index = index.max(1);
        self.next_serial += 1;
        let read = Read { promise, deadline, request: 0, index: Some(index) };
        self.at_index.insert((index, self.next_serial), read);
        self.release(wakers);
        Ok(pending)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.at_index.is_empty()
    }

    /// Sends the leader a request, if some read needs one.
    pub(crate) fn send(&mut self, leadership: Leadership, now: Instant, output: &mut Output) {
        // A request for the newest read also serves all the others.
        let Some(newest) = self.waiting.back() else { return };
        let is_recent = |(whom, at)| whom == leadership && now - at < self.retry_interval;
        let has_asked = newest.request < self.next_request.number;
        let expects_answer = has_asked && self.asked.is_some_and(is_recent);
        if newest.index.is_none() && !expects_answer {
            output.send(leadership.leader, PeerMessage::ReadRequest(self.next_request));
            self.next_request.number += 1;
            self.asked = Some((leadership, now));
        }
    }

    pub(crate) fn on_read_index(
        &mut self, request: ReadRequestID, index: Index, wakers: &mut Wakers,
    ) {
        if request.incarnation != self.next_request.incarnation {
            return;
        }
        let answered = self.waiting.partition_point(|read| read.index.is_some());
        let unanswered = self.waiting.range_mut(answered..);
        for read in unanswered.take_while(|read| read.request <= request.number) {
            read.index = Some(index);
        }
        self.release(wakers);
    }

    pub(crate) fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    pub(crate) fn on_applied(&mut self, index: Index, wakers: &mut Wakers) {
        self.applied = index;
        self.release(wakers);
    }

    /// Resolves the reads whose read index the local state has reached.
    fn release(&mut self, wakers: &mut Wakers) {
        let applied = self.applied;
        if !self.is_held {
            let is_due = |read: &Read| read.index.is_some_and(|index| index <= applied);
            self.resolve_while(is_due, Ok(()), wakers);
        }
        for (_, read) in self.at_index.extract_if(..=(applied, u64::MAX), |_, _| true) {
            read.promise.resolve(Ok(()), wakers);
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        self.fail(|_| true, error, wakers);
    }

    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        self.fail(|read| read.deadline <= now, timeout, wakers);
    }

    fn fail(&mut self, has_failed: impl Fn(&Read) -> bool, error: &Error, wakers: &mut Wakers) {
        self.resolve_while(&has_failed, Err(error.clone()), wakers);
        for (_, read) in self.at_index.extract_if(.., |_, read| has_failed(read)) {
            read.promise.resolve(Err(error.clone()), wakers);
        }
    }

    fn resolve_while(
        &mut self, is_done: impl Fn(&Read) -> bool, result: Result<(), Error>, wakers: &mut Wakers,
    ) {
        while self.waiting.front().is_some_and(&is_done)
            && let Some(read) = self.waiting.pop_front()
        {
            read.promise.resolve(result.clone(), wakers);
        }
    }
}
