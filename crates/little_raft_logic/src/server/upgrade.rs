//! Rolling upgrades of the user's program, and migrations of its data.
//!
//! A *capability* is a method, a cluster version, or a version of our own protocol. Nodes announce
//! theirs in the handshake, and the leader enables a capability through the log once the program of
//! every member has it. If the migrations have checksums, those are a part of the cluster version's
//! capability, so two builds with different migrations have no new version in common.
//!
//! If that raises the version of a program with a migration, we cannot simply log `Enable`. The
//! migration may not fit the data, and then no release could get past that entry: the new one fails
//! at it, and the old one lacks the version. So the leader tries the migration first:
//!
//! ```text
//!                                          ┌─► Enable: every node migrates, and the new version
//!   Prepare ──► the leader migrates, and ──┤           and the new methods begin
//!               undoes it again            └─► Abort(error), or a new term: nothing changes
//! ```
//!
//! From `Prepare` on, the state runs no call and no timer, so the migration at `Enable` gets the same
//! data and the same time as the trial, and has the same outcome. Neither `Prepare` nor `Abort` runs
//! code of the user, so the old release can replay a failed attempt. The price is that writes wait
//! for the migration twice.
//!
//! After a failure, only the operator begins another attempt. That includes a change of the leader,
//! because the trial may be what killed the old one, and it must not kill one node after the other.
//!
//! This file also tracks a new leader's barrier, for which `admin` waits too.
//!
//! Invariant: a call enters the log only if the leader's program can read it.

use super::io::{Action, Outbox};
use super::peers::Peers;
use super::proposals::Proposals;
use super::rosters::Rosters;
use crate::codec::nesting::with_new_arguments;
use crate::config::{NodeID, Timeouts};
use crate::fsm::machine::{not_yet_callable, other_arguments};
use crate::fsm::migration::Attempt;
use crate::fsm::program::Program;
use crate::fsm::service::{NoResult, version_in};
use crate::fsm::snapshot::StateHeader;
use crate::fsm::tasks::Task;
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Command, NodeRaft, SessionCall};
use crate::time::{Interval, Warning};
use little_raft::{Role, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Duration;

/// The reason for a refusal or an abort may quote the data, and goes into the log. It is truncated
/// after this many characters.
const MAX_REASON: usize = 500;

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

/// What the leader knows about the members and their programs.
#[derive(Clone, Copy)]
pub(super) struct Cluster<'a> {
    pub(super) raft: &'a NodeRaft,
    pub(super) peers: &'a Peers,
    pub(super) rosters: &'a Rosters,
}

impl Cluster<'_> {
    /// Fails if a member that answers lacks one of these capabilities.
    fn all_have(self, capabilities: &BTreeSet<String>) -> Result<(), String> {
        for member in self.raft.log.membership().members() {
            if let Some(peer) = self.peers.info(member)
                && let Some(missing) = capabilities.difference(&peer.capabilities).next()
            {
                return Err(format!("node {} {}", peer.identity.node, lacks(missing)));
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Upgrade {
    pub(super) program: Program,
    /// What the state has last reported about its capabilities, its version and its migration.
    state: StateHeader,
    trial: Trial,
    /// The operator's latest request to try the migration again, until the state has seen it.
    request: Option<u64>,
    /// The latest term for which the applier has got a barrier,
    barrier_sent: Term,
    /// and has reached it. In that term, the state has all that earlier leaders have written.
    barrier_reached: Term,
    proposals: Interval,
    /// At the leader: the nodes whose program lacks something, and what.
    old_programs: BTreeMap<NodeID, String>,
    warning: Warning,
}

/// At the leader: how far the trial of the pending migration is.
#[derive(Debug)]
enum Trial {
    NotBegun,
    Running,
    Over(Result<(), String>),
}

impl Upgrade {
    pub(super) fn new(program: Program) -> Upgrade {
        Upgrade {
            program,
            state: StateHeader::default(),
            trial: Trial::NotBegun,
            request: None,
            barrier_sent: 0,
            barrier_reached: 0,
            proposals: Interval::default(),
            old_programs: BTreeMap::new(),
            warning: Warning::default(),
        }
    }

    pub(super) fn set_state(&mut self, state: StateHeader) {
        if state.migration != self.state.migration {
            self.trial = Trial::NotBegun;
            self.request = None;
            self.proposals = Interval::default();
        }
        self.state = state;
    }

    pub(super) fn set_verdict(&mut self, verdict: Result<(), String>) {
        self.trial = Trial::Over(verdict);
    }

    pub(super) fn reach_barrier(&mut self, term: Term) {
        self.barrier_reached = term;
    }

    /// Whether any method can be called. The first leader of a cluster enables them.
    pub(super) fn has_enabled_capabilities(&self) -> bool {
        !self.state.enabled.is_empty()
    }

    pub(super) fn version(&self) -> u32 {
        self.state.version
    }

    pub(super) fn is_migration_pending(&self) -> bool {
        self.state.pending_migration().is_some()
    }

    /// Why the latest attempt to migrate was aborted.
    pub(super) fn migration_error(&self) -> Option<&String> {
        self.state.migration.as_ref()?.error.as_ref()
    }

    /// At the leader: whether the state has applied all earlier terms.
    pub(super) fn is_past_barrier(&self, raft: &NodeRaft) -> bool {
        self.barrier_reached == raft.term
    }

    pub(super) fn old_programs(&self) -> &BTreeMap<NodeID, String> {
        &self.old_programs
    }

    /// What a peer's program lacks although it is in use. The text completes "node 1 ...". A method
    /// stays enabled after a release has dropped it, so only those count that we have ourselves.
    pub(super) fn lack_of(&self, peer: &PeerInfo) -> Option<String> {
        let mut in_use = self.state.enabled.intersection(&self.program.capabilities);
        in_use.find(|it| !peer.capabilities.contains(*it)).map(|missing| lacks(missing))
    }

    /// At the leader: sends the barrier when the first entry of its term is committed.
    pub(super) fn poll(&mut self, raft: &NodeRaft, io: &mut Outbox) {
        let Role::Leader { since, .. } = raft.role else { return };
        if self.barrier_sent < raft.term && raft.applied >= since {
            self.barrier_sent = raft.term;
            io.push(Action::Apply(Task::Barrier { term: raft.term }));
        }
    }

    /// At the leader: takes the next step towards enabling what all members have.
    pub(super) fn tick(
        &mut self, now: Duration, cluster: Cluster<'_>, timeouts: &Timeouts,
        proposals: &mut Proposals, io: &mut Outbox,
    ) {
        self.old_programs.clear();
        // The first entry of a term aborts the trial of an earlier leader. So past the barrier, a
        // pending migration is one that this leader has prepared.
        if !self.is_past_barrier(cluster.raft) {
            return;
        }
        let common = self.common_capabilities(now, cluster);
        let error: String;
        let command = if let Some(attempt) = self.state.pending_migration() {
            let Trial::Over(verdict) = &self.trial else {
                if let Trial::NotBegun = replace(&mut self.trial, Trial::Running) {
                    io.push(Action::Apply(Task::TryMigration));
                }
                return;
            };
            // A trial may take long enough for the operator to roll a node back.
            match verdict.clone().and_then(|()| cluster.all_have(&attempt.capabilities)) {
                Ok(()) => Command::Enable { capabilities: names(&attempt.capabilities) },
                Err(reason) => {
                    error = reason.chars().take(MAX_REASON).collect();
                    Command::Abort { error: &error }
                }
            }
        } else if common.is_subset(&self.state.enabled) {
            self.proposals = Interval::default();
            return;
        } else if !self.program.has_migration || version_in(&common) <= self.state.version {
            Command::Enable { capabilities: names(&common) }
        } else if self.state.migration.is_none() || self.request.is_some() {
            Command::Prepare { request: self.request, capabilities: names(&common) }
        } else {
            return;
        };
        if self.proposals.is_due(now, timeouts.propose_again) {
            proposals.add_own(&command);
        }
    }

    /// The capabilities of this program that are enabled, or that every member has. Also notes who
    /// holds up the others.
    fn common_capabilities(&mut self, now: Duration, cluster: Cluster<'_>) -> BTreeSet<String> {
        let Cluster { raft, peers, rosters } = cluster;
        let mut common = BTreeSet::new();
        for capability in &self.program.capabilities {
            let has_it = |id| {
                id == raft.id
                    || peers.info(id).is_some_and(|it| it.capabilities.contains(capability))
            };
            let old = raft.log.membership().members().into_iter().find(|id| !has_it(*id));
            let all_had_it = self.state.enabled.contains(capability)
                || rosters.latest().is_some_and(|it| it.capabilities.contains(capability));
            let Some(old) = old.filter(|_| !all_had_it) else {
                common.insert(capability.clone());
                continue;
            };
            let node = rosters.get(old).map_or(NodeID(0), |member| member.node);
            let lack = lacks(capability);
            let text =
                format!("node {node} {lack}, or does not answer: it is used when all have it");
            self.warning.remind(now, &text);
            if peers.info(old).is_some() {
                self.old_programs.insert(node, lack);
            }
        }
        common
    }

    /// Has the next tick try the migration again, unless the request with this ID has had its try.
    ///
    /// # Errors
    /// Why that try has failed.
    pub(super) fn request_migration(&mut self, id: u64) -> Result<(), String> {
        match &self.state.migration {
            Some(Attempt { request, error: Some(error), .. }) if *request == Some(id) => {
                return Err(error.clone());
            }
            Some(Attempt { error: Some(_), .. }) => self.request = Some(id),
            _ => {}
        }
        Ok(())
    }

    /// This node has stopped leading.
    pub(super) fn abandon(&mut self) {
        self.old_programs.clear();
        self.request = None;
    }
}

fn names(capabilities: &BTreeSet<String>) -> Vec<&str> {
    capabilities.iter().map(String::as_str).collect()
}

fn lacks(capability: &str) -> String {
    format!("runs an older version of the program, without `{capability}`")
}
