//! Describes steps and states in words.

use crate::input::{Input, Packet};
use crate::model::Action;
use crate::replica::{CrashPoint, Replica};
use crate::setup::{Entry, Transition};
use crate::state::State;
use little_raft::{Body, LogId, Membership, ReplicaID, Role};
use stateright::Path;
use std::fmt::{self, Debug, Formatter};

/// Prints each step on a path along with the replicas that it changed, and then the final state.
pub fn print_path(path: Path<State, Action>) {
    let last_state = path.last_state().clone();
    let steps = path.into_vec();
    for number in 1..steps.len() {
        let (before, action) = &steps[number - 1];
        let (after, _) = &steps[number];
        if let Some(action) = action {
            println!("{number:3}. {action:?}");
        }
        for (old, new) in before.replicas.iter().zip(&after.replicas) {
            let text = format!("{new:?}");
            if text != format!("{old:?}") {
                println!("       {text}");
            }
        }
    }
    println!("The state after that:\n{last_state:?}");
}

impl Debug for State {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for replica in &self.replicas {
            writeln!(f, "{replica:?}")?;
        }
        for packet in &self.network {
            writeln!(f, "in flight: {packet:?}")?;
        }
        let committed = self.history.invariants.committed().map(|it| show_id(it.id));
        write!(f, "committed: {}", show_list(committed))?;
        if let Some(violation) = &self.history.violation {
            write!(f, "\nviolated: {violation}")?;
        }
        let left = [
            ("timeouts", self.left.timeouts),
            ("heartbeats", self.left.heartbeats),
            ("drops", self.left.drops),
            ("duplicates", self.left.duplicates),
            ("misdeliveries", self.left.misdeliveries),
            ("crashes", self.left.crashes),
            ("proposals", self.left.proposals),
            ("reads", self.left.reads),
            ("transfers", self.left.transfers),
            ("changes", self.left.changes),
        ];
        let left = left.iter().filter(|(_, it)| *it > 0).map(|(name, it)| format!("{name} {it}"));
        write!(f, "\nleft of the budget: {}", show_list(left))
    }
}

impl Debug for Action {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Action::Iteration(id, input, crash) => {
                show_input(*id, input, f)?;
                match crash {
                    None => Ok(()),
                    Some(CrashPoint::BeforeFsync) => write!(f, ", and crashes before it persists"),
                    Some(CrashPoint::AfterFsync) => write!(f, ", persists, and crashes"),
                }
            }
            Action::Crash(id) => write!(f, "replica {id} crashes"),
            Action::Wipe(id) => write!(f, "replica {id} crashes, and loses its disk"),
            Action::Drop(packet) => write!(f, "lost: {packet:?}"),
            Action::Duplicate(packet) => write!(f, "will arrive twice: {packet:?}"),
        }
    }
}

fn show_input(id: ReplicaID, input: &Input, f: &mut Formatter<'_>) -> fmt::Result {
    match input {
        Input::Start => write!(f, "replica {id} starts again"),
        Input::Message(packet) if packet.message.to_id == id => {
            write!(f, "replica {id} receives {packet:?}")
        }
        Input::Message(packet) => write!(f, "replica {id} wrongly receives {packet:?}"),
        Input::Timeout => write!(f, "replica {id} times out"),
        Input::Tick => write!(f, "replica {id} does what is due"),
        Input::Propose(number) => write!(f, "replica {id} gets proposal {number}"),
        Input::Read(number) => write!(f, "replica {id} gets read {number}"),
        Input::ChangeMembers => write!(f, "replica {id} is asked to change the configuration"),
        Input::TransferLeadership(to) => {
            write!(f, "replica {id} is asked to transfer its leadership to {to}")
        }
    }
}

impl Debug for Packet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let message = &self.message;
        write!(f, "[{} to {}, term {}: ", message.from_id, message.to_id, message.term)?;
        match &message.body {
            Body::RequestVote { last, pre_vote, early } => {
                let kind = if *pre_vote { "pre-vote" } else { "vote" };
                let reason = if *early { ", early" } else { "" };
                write!(f, "asks for a {kind}, {}{reason}", show_end(*last))
            }
            Body::Vote { pre_vote: true } => write!(f, "pre-vote granted"),
            Body::Vote { pre_vote: false } => write!(f, "vote granted"),
            Body::Append { prev, entries, commit, .. } => {
                let kind = if entries.is_empty() { "heartbeat" } else { "append" };
                write!(f, "{kind}")?;
                for (position, entry) in entries.iter().enumerate() {
                    write!(f, " {}", show_entry(prev.index + 1 + position, entry))?;
                }
                write!(f, " after {} (committed: {commit})", show_id(*prev))
            }
            Body::InstallSnapshot { snapshot, .. } => {
                write!(f, "install the snapshot at {}", show_id(snapshot.last()))
            }
            Body::AppendResponse { success: true, last, .. } => {
                write!(f, "accepted up to {}", show_id(*last))
            }
            Body::AppendResponse { success: false, last, .. } => {
                write!(f, "rejected, {}", show_end(*last))
            }
            Body::TimeoutNow => write!(f, "start an election now"),
            Body::NewerTerm => write!(f, "your term is over"),
            Body::Recover { .. } => write!(f, "I am empty"),
            Body::Recovered { floor, .. } => write!(f, "your floor: {}", show_end(*floor)),
            body => write!(f, "{body:?}"),
        }?;
        write!(f, "]")
    }
}

impl Debug for Replica {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "replica {}: ", self.id)?;
        match &self.running {
            None => write!(f, "down")?,
            Some(running) => match &running.raft().role {
                Role::Follower => match running.raft().leader {
                    Some(leader) => write!(f, "follows {leader}")?,
                    None => write!(f, "waits for a leader")?,
                },
                Role::Candidate { pre_vote: true, votes, .. } => {
                    write!(f, "has pre-votes of {votes:?}")?
                }
                Role::Candidate { pre_vote: false, votes, .. } => {
                    write!(f, "has votes of {votes:?}")?
                }
                Role::Leader { transferee: None, .. } => write!(f, "leads")?,
                Role::Leader { transferee: Some(to), .. } => write!(f, "leads, transfers to {to}")?,
                Role::Recovering { awaited, .. } => write!(f, "is empty, and asks {awaited:?}")?,
                role => write!(f, "{role:?}")?,
            },
        }
        write!(f, ", term {}", self.disk.term)?;
        if let Some(id) = self.disk.voted_for {
            write!(f, ", voted for {id}")?;
        }
        write!(f, ", log:")?;
        if self.disk.base.index > 0 {
            write!(f, " (compacted up to {})", show_id(self.disk.base))?;
        }
        let entries = (self.disk.base.index + 1..).zip(&self.disk.entries);
        write!(f, " {}", show_list(entries.map(|(index, entry)| show_entry(index, entry))))?;
        if let Some(running) = &self.running {
            write!(f, " (committed: {})", running.raft().commit)?;
        }
        for (number, outcome) in &self.clients.outcomes {
            write!(f, ", proposal {number}: {outcome:?}")?;
        }
        for (number, answer) in &self.clients.answers {
            write!(f, ", read {number}: {answer:?}")?;
        }
        for number in self.clients.open_reads.keys() {
            write!(f, ", read {number} is waiting")?;
        }
        Ok(())
    }
}

fn show_id(id: LogId) -> String {
    if id.index == 0 { "the start of the log".into() } else { format!("{}@{}", id.index, id.term) }
}

fn show_end(last: LogId) -> String {
    if last.index == 0 { "log is empty".into() } else { format!("log ends with {}", show_id(last)) }
}

fn show_list(items: impl Iterator<Item = String>) -> String {
    items.reduce(|list, item| format!("{list}, {item}")).unwrap_or("nothing".into())
}

/// Formats an entry like `3@2=noop`, which means index 3 and term 2.
fn show_entry(index: usize, entry: &Entry) -> String {
    let id = show_id(LogId { term: entry.term, index });
    let content = match (entry.transitions.first(), &entry.membership) {
        (Some(Transition::Noop), _) => "noop".into(),
        (Some(Transition::Proposal(number)), _) => format!("proposal{number}"),
        (None, Some(membership)) => show_membership(membership),
        (None, None) => "nothing".into(),
    };
    format!("{id}={content}")
}

fn show_membership(membership: &Membership) -> String {
    if membership.outgoing.is_empty() {
        return format!("{:?}", membership.voters);
    }
    format!("{:?}->{:?}", membership.outgoing, membership.voters)
}
