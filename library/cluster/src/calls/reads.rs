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
use crate::protocol::message::{Output, PeerMessage, ReadRequestID, TermLeader};
use little_raft::Index;
use little_raft_system as system;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Roughly how much memory a waiting read takes.
const READ_BYTES: usize = 128;

pub(crate) struct Reads {
    /// Oldest first, so the reads that already have their read index are in front.
    waiting: VecDeque<Read>,
    /// The reads whose callers have brought an index along, by that index and a serial number.
    at_index: BTreeMap<(Index, u64), (Promise, Instant)>,
    /// The deadline and the key of each read in `at_index`, so that a tick only has to look at the
    /// first one.
    deadlines: BTreeSet<(Instant, (Index, u64))>,
    next_serial: u64,
    next_request: ReadRequestID,
    /// Whom we asked last, and when.
    asked: Option<(TermLeader, Instant)>,
    /// The index up to which the local state is applied and may be read.
    applied: Index,
    /// Whether linearizable reads have to wait, because no consistency check has confirmed the
    /// local state yet.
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
            deadlines: BTreeSet::new(),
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
        if index <= self.applied {
            promise.resolve(Ok(()), wakers);
        } else {
            self.next_serial += 1;
            let key = (index, self.next_serial);
            self.at_index.insert(key, (promise, deadline));
            self.deadlines.insert((deadline, key));
        }
        Ok(pending)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.at_index.is_empty()
    }

    pub(crate) fn has_linearizable(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends the leader a request, if some read needs one.
    pub(crate) fn send(&mut self, leadership: TermLeader, now: Instant, output: &mut Output) {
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
        let reached = self.at_index.extract_if(..=(applied, u64::MAX), |_, _| true);
        for (key, (promise, deadline)) in reached {
            self.deadlines.remove(&(deadline, key));
            promise.resolve(Ok(()), wakers);
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error, wakers: &mut Wakers) {
        self.fail(|_| true, error, wakers);
    }

    pub(crate) fn expire(&mut self, now: Instant, timeout: &Error, wakers: &mut Wakers) {
        self.fail(|deadline| deadline <= now, timeout, wakers);
    }

    /// Fails the reads for whose deadline `is_over` returns true. We go from the oldest read on,
    /// and stop at the first that still has time.
    fn fail(&mut self, is_over: impl Fn(Instant) -> bool, error: &Error, wakers: &mut Wakers) {
        self.resolve_while(|read| is_over(read.deadline), Err(error.clone()), wakers);
        while self.deadlines.first().is_some_and(|(deadline, _)| is_over(*deadline))
            && let Some((_, key)) = self.deadlines.pop_first()
        {
            let (promise, _) = self.at_index.remove(&key).expect("each deadline has its read");
            promise.resolve(Err(error.clone()), wakers);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn a_tick_only_looks_at_the_reads_that_expire_and_at_one_more() {
        let start = Instant::now();
        let at = |second: usize| start + Duration::from_secs(second as u64);
        let mut reads = Reads::new(&Config::new(["1"]));
        let mut wakers = Wakers::default();
        // The higher its index, the sooner a read expires.
        let begin = |index| reads.begin_at(index, at(1001 - index), &mut wakers).unwrap();
        let calls = Vec::from_iter((1..=1000).map(begin));
        reads.on_applied(10, &mut wakers);

        for (now, expired) in [(0, 0), (5, 5), (5, 0)] {
            let looks = Cell::new(0);
            let is_over = |deadline| {
                looks.update(|looks| looks + 1);
                deadline <= at(now)
            };
            reads.fail(is_over, &Error::Timeout, &mut wakers);
            assert_eq!(looks.get(), expired + 1);
        }

        reads.fail_all(&Error::Stopped, &mut wakers);
        drop(wakers);
        assert!(reads.is_empty() && reads.deadlines.is_empty());
        for (index, call) in (1..).zip(calls) {
            let expected = match index {
                ..=10 => Ok(()),
                11..=995 => Err(Error::Stopped),
                _ => Err(Error::Timeout),
            };
            assert_eq!(call.wait(), expected);
        }
    }
}
