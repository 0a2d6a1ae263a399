//! What clients have asked and seen, what the nodes have executed, and the invariants between them.

use super::Workload;
use super::traced::Execution;
use super::violation::{Violation, violation};
use little_raft::{LogId, ReplicaID, Term};
use little_raft_node::{CallError, NodeID};
use little_raft_node_logic::simulation::Outcome;
use std::collections::BTreeMap;

pub(crate) const SAME_RESULTS: &str = "same commands, same results";

/// A call of a method.
#[derive(Clone, Debug)]
pub struct Call {
    /// The name of the method.
    pub method: &'static str,
    /// The call as it would appear in source code, for messages.
    pub text: String,
    /// Its arguments, as [`arguments`](little_raft_node_logic::simulation::arguments) writes them.
    pub arguments: Vec<u8>,
    /// Whether the method changes the state.
    pub is_command: bool,
}

#[derive(Debug)]
struct Record {
    call: Call,
    /// The highest position that any client had seen when the call was made. For a stale read, only
    /// its own client counts.
    floor: u64,
    /// The same client's previous command.
    previous: Option<usize>,
    /// It has an idempotency key, so several clients may make it.
    has_key: bool,
    position: Option<u64>,
    /// It was cancelled, or has failed for good, so later calls of its client do not wait for it.
    has_failed: bool,
    /// A later command of its client has been executed.
    is_overtaken: bool,
    is_not_done: bool,
}

/// All calls of a run. The ID of a call counts from 0, in the order of [`Workload::next_call`].
#[derive(Debug, Default)]
pub struct History {
    records: Vec<Record>,
    /// The commands, in the order in which all nodes have executed them.
    pub commands: Vec<Execution>,
    /// The queries that clients have seen answered.
    pub queries: Vec<Execution>,
    /// The highest position that any client has seen.
    pub(super) seen: u64,
    committed: BTreeMap<usize, Term>,
    pub(super) leaders: BTreeMap<Term, ReplicaID>,
    /// How many resets of the cluster time are in some log, but have not taken effect yet.
    pub(super) resets: u32,
    /// The latest time that a linearizable read has seen since the last command.
    read_time: u64,
    /// Rises whenever the cluster may have forgotten the times of reads, which are not stored.
    pub(super) era: u64,
}

impl History {
    /// The call with this ID.
    pub fn call(&self, id: usize) -> &Call {
        &self.records[id].call
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn begin(
        &mut self, call: Call, floor: u64, previous: Option<usize>, has_key: bool,
    ) -> usize {
        let position = None;
        let has_failed = false;
        let is_not_done = false;
        self.records.push(Record {
            call,
            floor,
            previous,
            has_key,
            position,
            has_failed,
            is_overtaken: false,
            is_not_done,
        });
        self.records.len() - 1
    }

    pub(super) fn cancel(&mut self, id: usize) {
        self.records[id].has_failed = true;
    }

    pub(super) fn leads(&mut self, replica: ReplicaID, term: Term) -> Result<(), Violation> {
        match self.leaders.insert(term, replica) {
            Some(other) if other != replica => violation(
                "one leader per term",
                format!("{other} and {replica} both lead term {term}"),
            ),
            _ => Ok(()),
        }
    }

    pub(super) fn applies(&mut self, node: NodeID, id: LogId) -> Result<(), Violation> {
        match self.committed.insert(id.index, id.term) {
            Some(term) if term != id.term => violation(
                "committed entries stay",
                format!("node {node} applies {id:?}, but that index was committed in term {term}"),
            ),
            _ => Ok(()),
        }
    }

    /// Records that a node executed a command, possibly again after a restart.
    pub(super) fn executes(
        &mut self, node: NodeID, execution: Execution, workload: &dyn Workload,
    ) -> Result<(), Violation> {
        let Execution { position, call, time, .. } = execution;
        if let Some(first) = self.commands.get((position as usize).wrapping_sub(1)) {
            if self.is_same(first, &execution, workload) {
                return Ok(());
            }
            let what =
                call.and_then(|call| self.records.get(call)).map_or("a timer", |it| &it.call.text);
            let detail = format!("node {node} and another one answered `{what}` differently");
            return violation(SAME_RESULTS, detail);
        }
        if self.commands.last().is_some_and(|last| time < last.time) {
            let Some(resets) = self.resets.checked_sub(1) else {
                return violation("cluster time", format!("it goes back at position {position}"));
            };
            self.resets = resets;
            self.forget_read_times();
        }
        let read_time = std::mem::take(&mut self.read_time);
        self.check_read_time(position - 1, read_time, time)?;
        self.commands.push(execution);
        let Some(id) = call else { return Ok(()) };
        let Some(record) = self.records.get_mut(id) else {
            return violation("at most once", format!("nobody made call {id}"));
        };
        if let Some(earlier) = record.position.replace(position) {
            return violation(
                "at most once",
                format!("call {id} is at {earlier}, and at {position}"),
            );
        }
        if record.is_not_done {
            return violation("not done means not done", format!("call {id} is at {position}"));
        }
        if record.is_overtaken {
            return violation("a client's order", format!("call {id} runs after a later one"));
        }
        let mut earlier = record.previous;
        while let Some(skipped) = earlier.map(|earlier| &mut self.records[earlier])
            && skipped.position.is_none()
        {
            if !skipped.has_failed {
                return violation("a client's order", format!("call {id} has overtaken another"));
            }
            skipped.is_overtaken = true;
            earlier = skipped.previous;
        }
        Ok(())
    }

    pub(super) fn forget_read_times(&mut self) {
        self.era += 1;
        self.read_time = 0;
    }

    /// A linearizable read has seen `time`, in the state after `position` commands.
    pub(super) fn reads_at(&mut self, position: u64, time: u64) -> Result<(), Violation> {
        let Some(next) = self.commands.get(position as usize) else {
            self.read_time = self.read_time.max(time);
            return Ok(());
        };
        self.check_read_time(position, time, next.time)
    }

    /// Compares the time of a read at `position` with that of the next command.
    fn check_read_time(&self, position: u64, read: u64, next: u64) -> Result<(), Violation> {
        if next < read && self.resets == 0 {
            let detail = format!("one at {position} misses a write from {} µs before", read - next);
            return violation("reads see earlier writes", detail);
        }
        Ok(())
    }

    fn is_same(&self, one: &Execution, other: &Execution, workload: &dyn Workload) -> bool {
        let is_same_result = match (one.call, &one.result, &other.result) {
            (Some(call), Some(one), Some(other)) => workload.is_same_result(call, one, other),
            // Nobody reads what a timer returns.
            (_, one, other) => one.is_some() == other.is_some(),
        };
        one.call == other.call && one.time == other.time && is_same_result
    }

    /// Records the outcome that a client got. Returns what the client saw, if anything.
    pub(super) fn ends(
        &mut self, id: usize, outcome: Outcome, workload: &dyn Workload,
    ) -> Result<Option<Execution>, Violation> {
        let record = &mut self.records[id];
        let bytes = match outcome {
            Ok(answer) => answer.result,
            Err(error) => {
                record.has_failed |= error != CallError::Unknown;
                record.is_not_done = matches!(error, CallError::NotDone(_)) && !record.has_key;
                return match error {
                    _ if record.is_not_done && record.position.is_some() => violation(
                        "not done means not done",
                        format!("call {id} was executed: {error}"),
                    ),
                    CallError::Invalid(_) | CallError::Panicked | CallError::Unreadable(_) => {
                        violation(
                            "calls have results",
                            format!("`{}`: {error}", record.call.method),
                        )
                    }
                    _ => Ok(None),
                };
            }
        };
        let Some(seen) = Execution::read(id, &bytes) else {
            return violation("calls have results", format!("call {id} has an empty result"));
        };
        let Record { call, floor, position, .. } = &self.records[id];
        let executed = position.and_then(|position| self.commands.get(position as usize - 1));
        if call.is_command && !executed.is_some_and(|it| self.is_same(it, &seen, workload)) {
            return violation(
                "linearizability",
                format!("call {id} returns {seen:?}, not {executed:?}"),
            );
        }
        if seen.position < floor.saturating_add(call.is_command.into()) {
            let method = call.method;
            let position = seen.position;
            let detail = format!("`{method}` is at {position}, after a client had seen {floor}");
            return violation("linearizability", detail);
        }
        self.seen = self.seen.max(seen.position);
        if !call.is_command {
            self.queries.push(seen.clone());
        }
        Ok(Some(seen))
    }

    /// Starts a new cluster from a backup with `position` commands. The last of them were
    /// `replayed` for the backup, and may never have been committed.
    pub(super) fn restore(&mut self, position: u64, replayed: Vec<Execution>) {
        let common = position - replayed.len() as u64;
        self.commands.truncate(common as usize);
        self.commands.extend(replayed);
        self.forget_read_times();
        self.queries.retain(|query| query.position <= common);
        self.seen = self.seen.min(position);
        self.committed.clear();
        self.leaders.clear();
    }
}
