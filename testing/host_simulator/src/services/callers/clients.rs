//! The clients, and what they demand of each answer.
//!
//! As for a `Host`, an answer or a read says where in the one order of the writes it took effect, so
//! we need no search to check linearizability. The history also notices a write that is applied
//! twice, or in spite of a definite error.

use super::replicas::{GROUP, Node};
use super::{HEARTBEAT, PROMPT};
use crate::checks::history;
use crate::os::dice::{self, chance, one_of};
use crate::os::scheduler::{self, Time, check, count, now, trace};
use little_raft_cluster::{Advice, Error};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The default of `Callers`.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Allows for the ticker's interval of 25 ms, and for preemptions.
const LATENESS: Duration = Duration::from_millis(100);
/// Enough that a replica gets new calls while others wait.
const CLIENTS_PER_REPLICA: usize = 3;
const OWN_OUTCOME: &str = "callers get their own outcome";

#[derive(Default)]
pub(super) struct Clients {
    /// Until this time, no call may wait for longer than [`PROMPT`].
    prompt_until: Cell<Time>,
    should_stop: Cell<bool>,
    /// Whether they only call a leader, so that followers become spares.
    has_idle_followers: bool,
}

impl Clients {
    pub(super) fn start(nodes: &[Rc<Node>], has_idle_followers: bool) -> Rc<Clients> {
        let clients = Rc::new(Clients { has_idle_followers, ..Clients::default() });
        for node in nodes.iter().cycle().take(CLIENTS_PER_REPLICA * nodes.len()) {
            let (clients, node) = (clients.clone(), node.clone());
            scheduler::spawn(&format!("client of {}", node.id), move || clients.run(&node));
        }
        clients
    }

    pub(super) fn expect_prompt_answers_until(&self, end: Time) {
        self.prompt_until.set(end);
    }

    /// Returns whether all clients have got their last answers by the deadline.
    pub(super) fn stop(self: Rc<Self>, deadline: Time) -> bool {
        self.should_stop.set(true);
        scheduler::watch(deadline, || Rc::strong_count(&self) == 1)
    }

    fn run(&self, node: &Node) {
        while !self.should_stop.get() {
            if self.has_idle_followers && !node.is_leader() {
                scheduler::sleep(HEARTBEAT);
                continue;
            }
            let began = now();
            if chance(0.4) {
                read(node);
            } else {
                write(node, one_of([1, 1, 2, 5]));
            }
            let time = now() - began;
            let is_in_outage = began + PROMPT < self.prompt_until.get();
            if is_in_outage {
                count("calls during an outage");
                check!(time <= PROMPT, "a lost leader is noticed", "a call took {time:.3?}");
            }
            check!(time <= CALL_TIMEOUT + LATENESS, "calls end in time", "one took {time:.3?}");
            scheduler::sleep(dice::up_to(8 * HEARTBEAT));
        }
    }
}

pub(super) fn is_served(node: &Node) -> bool {
    write(node, 1) && read(node)
}

/// Submits several writes before it waits for any, and returns whether all have succeeded.
fn write(node: &Node, writes: usize) -> bool {
    let program = node.program();
    let ids = Vec::from_iter((0..writes).map(|_| history::with(GROUP, |it| it.submit(0))));
    trace!("submits {ids:?}");
    let calls = Vec::from_iter(ids.into_iter().map(|id| (id, program.callers.submit(id))));
    node.waiting_writers.update(|writers| writers + 1);
    let mut positions = Vec::new();
    for (id, call) in calls {
        let result = call.wait();
        trace!("write {id} ends with {result:?}");
        match result {
            Ok(answer) => {
                count(if node.is_leader() { "writes at leaders" } else { "writes at followers" });
                let own = history::with(GROUP, |history| history.outcome_of(id));
                check!(Some(answer) == own, OWN_OUTCOME, "write {id} got {answer:?}, not {own:?}");
                positions.push(answer.count);
            }
            Err(error) if error.advice() == Advice::OutcomeUnknown => {
                count("writes with an unknown outcome");
            }
            Err(error) => {
                count("writes that had no effect");
                history::with(GROUP, |history| history.refuse(id));
                check_error(&error);
            }
        }
    }
    node.waiting_writers.update(|writers| writers - 1);
    check!(positions.is_sorted(), OWN_OUTCOME, "writes took effect in the order {positions:?}");
    positions.len() == writes
}

/// Returns whether the read has succeeded.
fn read(node: &Node) -> bool {
    let program = node.program();
    let floor = history::with(GROUP, |history| history.applied);
    let barrier = program.callers.read_barrier();
    // If the replica has just restarted with the same callers, we cannot tell which of its two
    // states the barrier is for.
    let has_restarted = !Rc::ptr_eq(&program, &node.program());
    let result = barrier.wait().inspect_err(check_error);
    let state = program.state.get();
    trace!("a read ends with {result:?} at {state:?}");
    if result.is_err() || has_restarted {
        return false;
    }
    count(if node.is_leader() { "reads at leaders" } else { "reads at followers" });
    history::with(GROUP, |history| history.check_state(state));
    check!(
        state.count >= floor,
        "reads are linearizable",
        "{state:?} lacks some of {floor} writes"
    );
    true
}

/// Our state machine passes every hook on, and every leader takes calls.
fn check_error(error: &Error) {
    let is_expected = matches!(error, Error::Timeout | Error::Busy | Error::Stopped);
    check!(is_expected, "errors have a reason", "a call failed with {error:?}");
}
