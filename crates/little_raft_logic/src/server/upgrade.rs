//! Rolling upgrades of the user's program. A capability is a method, or a cluster version. The
//! leader enables it through the log when the program of every member has it.
//!
//! It also tracks a new leader's barrier, for which `admin` and `divergence` wait too.
//!
//! Invariant: a call enters the log only if the leader's program can read it.

use super::io::{Action, Outbox};
use super::peers::Peers;
use super::proposals::Proposals;
use super::rosters::Rosters;
use crate::codec::nesting::with_new_arguments;
use crate::config::{NodeID, Timeouts};
use crate::fsm::machine::{not_yet_callable, other_arguments};
use crate::fsm::program::Program;
use crate::fsm::service::NoResult;
use crate::fsm::tasks::Task;
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Command, NodeRaft, SessionCall};
use crate::time::{Interval, Warning};
use little_raft::{Role, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The reason for a refusal may quote the arguments. It is truncated after this many characters.
const MAX_REASON: usize = 300;

impl Program {
    /// The command that takes the place of a call that it cannot read. A node has to stop at such a
    /// call in its log.
    pub(super) fn refusal(&self, call: SessionCall<'_>, previous: Option<u64>) -> Option<Vec<u8>> {
        let SessionCall { method, arguments, .. } = call;
        // The types of users may panic at what they cannot read.
        let reason = match with_new_arguments(|| (self.check)(method, arguments)) {
            Ok(Ok(())) => return None,
            Ok(Err(NoResult::Method)) => not_yet_callable(method),
            Ok(Err(NoResult::Arguments(error))) => other_arguments(method, &error),
            Ok(Err(NoResult::NotYet)) => other_arguments(method, "it waits"),
            Err(_) => other_arguments(method, "their type panicked"),
        };
        let reason: String = reason.chars().take(MAX_REASON).collect();
        let call = SessionCall { method: "", arguments: &[], ..call };
        Some(Command::Refuse { call, reason: &reason }.to_bytes(previous))
    }
}

#[derive(Debug)]
pub(super) struct Upgrade {
    pub(super) program: Program,
    /// What the state has reported as enabled.
    enabled: BTreeSet<String>,
    /// The latest term for which the applier has got a barrier,
    barrier_sent: Term,
    /// and has reached it. In that term, the state has all that earlier leaders have written.
    barrier_reached: Term,
    proposals: Interval,
    /// At the leader: the nodes whose program lacks something, and what.
    old_programs: BTreeMap<NodeID, String>,
    warning: Warning,
}

impl Upgrade {
    pub(super) fn new(program: Program) -> Upgrade {
        Upgrade {
            program,
            enabled: BTreeSet::new(),
            barrier_sent: 0,
            barrier_reached: 0,
            proposals: Interval::default(),
            old_programs: BTreeMap::new(),
            warning: Warning::default(),
        }
    }

    pub(super) fn set_enabled(&mut self, enabled: BTreeSet<String>) {
        self.enabled = enabled;
    }

    pub(super) fn reach_barrier(&mut self, term: Term) {
        self.barrier_reached = term;
    }

    /// Whether any method can be called. The first leader of a cluster enables them.
    pub(super) fn has_enabled_capabilities(&self) -> bool {
        !self.enabled.is_empty()
    }

    /// At the leader: whether the state has applied all earlier terms.
    pub(super) fn is_past_barrier(&self, raft: &NodeRaft) -> bool {
        self.barrier_reached == raft.term
    }

    pub(super) fn old_programs(&self) -> &BTreeMap<NodeID, String> {
        &self.old_programs
    }

    /// What a peer's program lacks although it is in use. The text completes "node 1 ...".
    pub(super) fn lack_of(&self, peer: &PeerInfo) -> Option<String> {
        self.enabled.difference(&peer.capabilities).next().map(|missing| lacks(missing))
    }

    /// At the leader: sends the barrier when the first entry of its term is committed.
    pub(super) fn poll(&mut self, raft: &NodeRaft, io: &mut Outbox) {
        let Role::Leader { since, .. } = raft.role else { return };
        if self.barrier_sent < raft.term && raft.applied >= since {
            self.barrier_sent = raft.term;
            io.push(Action::Apply(Task::Barrier { term: raft.term }));
        }
    }

    /// At the leader: enables what all members have.
    pub(super) fn enable(
        &mut self, now: Duration, raft: &NodeRaft, peers: &Peers, rosters: &Rosters,
        timeouts: &Timeouts, proposals: &mut Proposals,
    ) {
        self.old_programs.clear();
        if !self.is_past_barrier(raft) {
            return;
        }
        let mut capabilities = Vec::new();
        for capability in self.program.capabilities.difference(&self.enabled) {
            let has_it = |id| {
                id == raft.id
                    || peers.info(id).is_some_and(|it| it.capabilities.contains(capability))
            };
            let old = raft.log.membership().members().into_iter().find(|id| !has_it(*id));
            let all_had_it =
                rosters.latest().is_some_and(|it| it.capabilities.contains(capability));
            let Some(old) = old.filter(|_| !all_had_it) else {
                capabilities.push(capability.as_str());
                continue;
            };
            let node = rosters.get(old).map_or(0, |member| member.node);
            let lack = lacks(capability);
            let text =
                format!("node {node} {lack}, or does not answer: it is used when all have it");
            self.warning.remind(now, &text);
            if peers.info(old).is_some() {
                self.old_programs.insert(node, lack);
            }
        }
        if capabilities.is_empty() {
            self.proposals = Interval::default();
        } else if self.proposals.is_due(now, timeouts.propose_again) {
            proposals.add_own(&Command::Enable { capabilities });
        }
    }

    /// This node has stopped leading.
    pub(super) fn abandon(&mut self) {
        self.old_programs.clear();
    }
}

fn lacks(capability: &str) -> String {
    format!("runs an older version of the program, without `{capability}`")
}
