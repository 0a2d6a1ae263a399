//! Checks whether one order of all calls explains what clients have seen, so that each call takes
//! effect at some moment between its invocation and its return.
//!
//! The search is by Wing and Gong, with an improvement by Lowe ("Testing for linearizability",
//! 2017): it linearizes one call after another, and does not continue from a set of calls and a
//! state that it has seen before. Check independent objects, such as keys, one by one: that is much
//! faster, and leads to the same result.

use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification of the object that clients call.
///
/// ```
/// use little_raft_simulator::linearizability::{Call, Model, Linearizability, check};
///
/// /// Hands out the numbers 1, 2, 3 and so on. An operation is the number that a client got.
/// struct Tickets;
///
/// impl Model for Tickets {
///     type State = u64;
///     type Operation = u64;
///
///     fn initial(&self) -> u64 {
///         0
///     }
///
///     fn apply(&self, latest: &u64, ticket: &u64) -> Option<u64> {
///         (*ticket == latest + 1).then_some(*ticket)
///     }
/// }
///
/// // One client got ticket 2, and only afterwards did another one ask, and get ticket 1.
/// let history = [
///     Call { operation: 2, invoked: 10, returned: Some(20) },
///     Call { operation: 1, invoked: 30, returned: Some(40) },
/// ];
/// assert_eq!(check(&Tickets, &history, 1000), Linearizability::NotLinearizable);
/// ```
pub trait Model {
    /// The state of the object.
    type State: Clone + Eq + Hash;
    /// A call, with what it returned.
    type Operation;

    /// The state before all calls.
    fn initial(&self) -> Self::State;

    /// The state after an operation. `None` if the operation cannot return this result in this
    /// state.
    fn apply(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Whether an operation changes no state. The search is much shorter if it knows that, because
    /// it can linearize such a call as soon as the result fits.
    fn only_reads(&self, _operation: &Self::Operation) -> bool {
        false
    }
}

/// One call of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<O> {
    /// What was called, and what it returned.
    pub operation: O,
    /// When it was invoked.
    pub invoked: u64,
    /// When it returned. A call that has not returned may take effect at any time after its
    /// invocation, or never.
    pub returned: Option<u64>,
}

/// The result of a [`check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Linearizability {
    /// There is an order that explains the history.
    Linearizable,
    /// No order explains the history.
    NotLinearizable,
    /// The search hit its step limit.
    Undecided,
}

/// Searches for an order that explains a history, in at most `steps` steps.
pub fn check<M: Model>(model: &M, calls: &[Call<M::Operation>], steps: usize) -> Linearizability {
    let mut search = Search::new(model, calls);
    for _ in 0..steps {
        if let Some(verdict) = search.step() {
            return verdict;
        }
    }
    Linearizability::Undecided
}

/// The invocation or the return of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    at: u64,
    is_return: bool,
    /// The index of the call in the history.
    call: usize,
}

/// A call that has been linearized.
struct Linearized<S> {
    /// The index of its invocation among the events.
    event: usize,
    /// The state before the call, or `None` if it only reads, in which case we need not try another
    /// call in its place.
    before: Option<S>,
}

/// The calls that are linearized, and the events of the others.
struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Call<M::Operation>],
    /// All events, in chronological order.
    events: Vec<Event>,
    /// For each call, the index of its return among the events.
    returns: Vec<Option<usize>>,
    /// The events of calls that are not linearized, as a linked list. `events.len()` is both its
    /// beginning and its end.
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The current event.
    at: usize,
    /// In each state, the calls that only read are linearized first.
    linearizes_reads: bool,
    state: M::State,
    /// One bit for each call that is linearized.
    linearized: Vec<u64>,
    order: Vec<Linearized<M::State>>,
    /// The sets of linearized calls that we already tried, with their resulting states.
    seen: HashSet<(Vec<u64>, M::State)>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, calls: &'a [Call<M::Operation>]) -> Self {
        let mut events = Vec::with_capacity(2 * calls.len());
        for (number, call) in calls.iter().enumerate() {
            events.push(Event { at: call.invoked, is_return: false, call: number });
            if let Some(returned) = call.returned {
                events.push(Event { at: returned, is_return: true, call: number });
            }
        }
        events.sort_unstable();
        let mut returns = vec![None; calls.len()];
        for (index, event) in events.iter().enumerate() {
            if event.is_return {
                returns[event.call] = Some(index);
            }
        }
        let end = events.len();
        let mut next: Vec<usize> = (1..=end).collect();
        next.push(0);
        let mut previous = vec![end];
        previous.extend(0..end);
        Search {
            model,
            calls,
            events,
            returns,
            next,
            previous,
            at: 0,
            linearizes_reads: true,
            state: model.initial(),
            linearized: vec![0; calls.len().div_ceil(64)],
            order: Vec::new(),
            seen: HashSet::new(),
        }
    }

    fn first_event(&self) -> usize {
        self.next[self.events.len()]
    }

    /// Linearizes a call, skips one, or removes the last one.
    fn step(&mut self) -> Option<Linearizability> {
        let event = self.events.get(self.at).copied();
        let Some(Event { is_return: false, call, .. }) = event else {
            // Only calls that were invoked before the first return can be linearized next.
            if self.linearizes_reads {
                self.linearizes_reads = false;
                self.at = self.first_event();
                return None;
            }
            if event.is_none() {
                // Each call that has returned is linearized.
                return Some(Linearizability::Linearizable);
            }
            return self.remove_last();
        };
        let operation = &self.calls[call].operation;
        if self.linearizes_reads == self.model.only_reads(operation)
            && let Some(after) = self.model.apply(&self.state, operation)
        {
            self.flip_linearized(call);
            if self.seen.insert((self.linearized.clone(), after.clone())) {
                self.linearize(call, after);
                return None;
            }
            self.flip_linearized(call);
        }
        self.at = self.next[self.at];
        None
    }

    fn flip_linearized(&mut self, call: usize) {
        self.linearized[call / 64] ^= 1 << (call % 64);
    }

    fn linearize(&mut self, call: usize, after: M::State) {
        let before = std::mem::replace(&mut self.state, after);
        let before = if self.linearizes_reads { None } else { Some(before) };
        self.order.push(Linearized { event: self.at, before });
        self.unlink(self.at);
        if let Some(index) = self.returns[call] {
            self.unlink(index);
        }
        self.linearizes_reads = true;
        self.at = self.first_event();
    }

    /// No call can be linearized next, so an earlier choice was wrong.
    fn remove_last(&mut self) -> Option<Linearizability> {
        while let Some(last) = self.order.pop() {
            let call = self.events[last.event].call;
            if let Some(index) = self.returns[call] {
                self.link(index);
            }
            self.link(last.event);
            self.flip_linearized(call);
            if let Some(before) = last.before {
                self.state = before;
                self.linearizes_reads = false;
                self.at = self.next[last.event];
                return None;
            }
        }
        Some(Linearizability::NotLinearizable)
    }

    fn unlink(&mut self, index: usize) {
        let previous = self.previous[index];
        let next = self.next[index];
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn link(&mut self, index: usize) {
        let previous = self.previous[index];
        let next = self.next[index];
        self.next[previous] = index;
        self.previous[next] = index;
    }
}
