//! Rolling upgrades of the user's program, and migrations of its data.
//!
//! A *capability* is a method, a cluster version, or a version of our own protocol, as a string:
//! `push`, `cluster version 2 (checksum 1b7d2c90)` or `protocol version 1`. Nodes announce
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
//!               undoes it again            └─► Abort(error): nothing changes
//! ```
//!
//! From `Prepare` on, the state runs no calls or timers, so the migration at `Enable` gets the same
//! data and the same time as the trial, and has the same outcome. Neither `Prepare` nor `Abort`
//! runs any user code, so the old release can replay a failed attempt. The price is that writes
//! wait for the migration twice.
//!
//! A trial that takes long looks just like one that hangs, so its leader resigns. The next leader
//! then begins a trial of its own. The state is still frozen, so every trial stays valid, and the
//! first node to lead with a verdict logs it. But if the node that began the attempt is gone, the
//! trial may be what killed it, and repeating it would kill one node after another. That counts as
//! a failure, and after a failure, only the operator can start another attempt.
//!
//! Invariant: a call enters the log only if the leader's program can read it.

use super::incomplete::{Incomplete, failed};
use super::peers::Peers;
use crate::codec::nesting::with_new_arguments;
use crate::config::{NodeID, Timeouts};
use crate::fsm::machine::{not_yet_callable, other_arguments};
use crate::fsm::migration::Attempt;
use crate::fsm::program::Program;
use crate::fsm::service::{NoResult, differing_migration, version_in};
use crate::fsm::snapshot::StateHeader;
use crate::fsm::tasks::Task;
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Command, NodeRaft, SessionCall};
use crate::server::calls::proposals::Proposals;
use crate::server::io::{Action, Outbox};
use crate::server::log::rosters::Rosters;
use crate::time::{Interval, Warning};
use little_raft::Term;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The reason for a refusal or an abort may quote the data, and goes into the log. We truncate it
/// to this many characters to keep the entry small. The value is arbitrary.
const MAX_REASON: usize = 500;

/// What the leader knows about the members and their programs.
#[derive(Clone, Copy)]
pub(crate) struct Cluster<'a> {
    pub(crate) raft: &'a NodeRaft,
    pub(crate) peers: &'a Peers,
    pub(crate) rosters: &'a Rosters,
}

impl Cluster<'_> {
    fn sees_quorum(self) -> bool {
        let is_seen = |id| id == self.raft.id || self.peers.info(id).is_some();
        self.raft.log.membership().reached_by_quorum(is_seen)
    }

    /// Fails if any member that we can reach lacks one of `capabilities`.
    fn all_have(self, capabilities: &BTreeSet<String>) -> Result<(), String> {
        for member in self.raft.log.membership().members() {
            if let Some(peer) = self.peers.info(member)
                && let Some(missing) = capabilities.difference(&peer.capabilities).next()
            {
                return Err(format!("node {} {}", peer.identity.node, lacks(Some(peer), missing)));
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Upgrade {
    pub(crate) program: Program,
    /// What the state has last reported about its capabilities, its version and its migration.
    state: StateHeader,
    trial: Trial,
    /// The latest term in which this process has proposed `Prepare`. A term has only one leader, so
    /// an attempt from that term is ours.
    pub(crate) prepared_in: Option<Term>,
    /// The operator's latest request to try the migration again, until the state has seen it.
    request: Option<u64>,
    /// Rate-limits our proposals, which we repeat until the state shows their effect.
    proposals: Interval,
    /// This is empty unless we are the leader.
    survey: Survey,
    /// See [`Upgrade::find_rollbacks`].
    rolled_back: BTreeSet<String>,
    warning: Warning,
}

/// The progress of our own trial of the pending migration.
#[derive(Debug)]
enum Trial {
    NotBegun,
    Running,
    Passed,
    /// This is final. If an `Enable` followed our `Abort`, it would migrate whatever was written in
    /// between, without a trial.
    Failed(String),
}

/// How the programs of the members compare with the leader's.
#[derive(Debug, Default)]
struct Survey {
    /// The capabilities of our program that may be enabled: those that already are, and those that
    /// every member has.
    common: BTreeSet<String>,
    /// For each of the others, a warning that names a member which is holding it up.
    obstacles: Vec<String>,
    /// The nodes whose program lacks a capability, each with an explanation.
    old_programs: BTreeMap<NodeID, String>,
    /// A node whose migrations differ from ours, so that we enable nothing.
    other_build: Option<NodeID>,
}

impl Upgrade {
    pub(crate) fn new(program: Program) -> Upgrade {
        Upgrade {
            program,
            state: StateHeader::default(),
            trial: Trial::NotBegun,
            prepared_in: None,
            request: None,
            proposals: Interval::default(),
            survey: Survey::default(),
            rolled_back: BTreeSet::new(),
            warning: Warning::default(),
        }
    }

    pub(crate) fn set_state(&mut self, state: StateHeader) {
        if state.migration != self.state.migration {
            self.trial = Trial::NotBegun;
            self.request = None;
            self.proposals = Interval::default();
        }
        self.state = state;
    }

    pub(crate) fn set_verdict(&mut self, verdict: Result<(), String>) {
        self.trial = match verdict {
            Ok(()) => Trial::Passed,
            Err(reason) => Trial::Failed(reason),
        };
    }

    /// Whether the state has applied an entry of the current term, and with it all that earlier
    /// leaders have committed (§5.4.2). Until then, a leader must not decide anything from it.
    pub(crate) fn has_applied_term(&self, raft: &NodeRaft) -> bool {
        self.state.last.term == raft.term
    }

    /// Whether any method can be called. The first leader of a cluster enables them.
    pub(crate) fn has_begun_serving(&self) -> bool {
        !self.state.is_new()
    }

    /// If a new or restored cluster cannot get through the migration that precedes its first call,
    /// says why. It has no enabled methods to fall back on. The text completes "node 1 ...".
    pub(crate) fn notice(&self) -> Option<String> {
        if self.has_begun_serving() {
            return None;
        }
        if self.migration_error().is_some() {
            return Some(
                "serves no calls, because the cluster was created from data that this program \
                 could not migrate. Restart all nodes with a corrected program and run `migrate`, \
                 or with a program that needs no migration"
                    .into(),
            );
        }
        let node = self.survey.other_build?;
        Some(format!(
            "serves no calls, because the cluster is new, and node {node} was last seen with other \
             migrations. Start all nodes with the same program"
        ))
    }

    pub(crate) fn version(&self) -> u32 {
        self.state.version
    }

    pub(crate) fn is_migration_pending(&self) -> bool {
        self.state.pending_migration().is_some()
    }

    /// Why the latest attempt to migrate was aborted.
    pub(crate) fn migration_error(&self) -> Option<&String> {
        self.state.migration.as_ref()?.error.as_ref()
    }

    pub(crate) fn old_programs(&self) -> &BTreeMap<NodeID, String> {
        &self.survey.old_programs
    }

    /// If a peer's program lacks a capability that is in use, says so in a text that completes
    /// "node 1 ...". A method stays enabled even after a release has dropped it, so we only count
    /// the capabilities that our own program has.
    pub(crate) fn lack_of(&self, peer: &PeerInfo) -> Option<String> {
        let mut in_use = self.state.enabled.intersection(&self.program.capabilities);
        in_use.find(|it| !peer.capabilities.contains(*it)).map(|missing| lacks(Some(peer), missing))
    }

    /// If this program cannot decode `call`, or too many nodes lack its method, returns the encoded
    /// `Refuse` command that the leader logs in its place. The call itself must not get into the
    /// log, because nodes would have to stop when they got there.
    pub(crate) fn refusal(&self, call: SessionCall<'_>, previous: u64) -> Option<Vec<u8>> {
        let SessionCall { method, arguments, .. } = call;
        // The user's `Deserialize` may panic on bad input.
        let reason = match with_new_arguments(|| (self.program.check)(method, arguments)) {
            Ok(Ok(())) if self.rolled_back.contains(method) => not_yet_callable(method),
            Ok(Ok(())) => return None,
            Ok(Err(NoResult::Method)) => not_yet_callable(method),
            Ok(Err(NoResult::Arguments(error))) => other_arguments(method, &error),
            Ok(Err(NoResult::NotYet)) => {
                other_arguments(method, "`Service::check` returned `NotYet`")
            }
            Err(_) => other_arguments(method, "decoding them panicked"),
        };
        let call = SessionCall { method: "", arguments: &[], ..call };
        Some(Command::Refuse { call, reason: truncated(&reason) }.to_bytes(previous))
    }

    /// Finds the methods whose next call would stop so many nodes that no quorum is left. A method
    /// stays enabled when the operator rolls back the release that added it. Followers keep track
    /// of this too, so that they know it from the moment that they are elected.
    pub(crate) fn find_rollbacks(&mut self, raft: &NodeRaft, peers: &Peers) {
        let membership = raft.log.membership();
        for peer in membership.voters.iter().filter_map(|id| peers.info(*id)) {
            self.rolled_back
                .extend(self.program.capabilities.difference(&peer.capabilities).cloned());
        }
        // A broken connection must not make us forget a rollback.
        self.rolled_back.retain(|method| {
            !membership.reached_by_quorum(|id| {
                id == raft.id || peers.info(id).is_some_and(|it| it.capabilities.contains(method))
            })
        });
    }

    /// On the leader, takes the next step towards enabling the capabilities that all members have.
    pub(crate) fn tick(
        &mut self, now: Duration, cluster: Cluster<'_>, timeouts: &Timeouts,
        proposals: &mut Proposals, io: &mut Outbox,
    ) {
        self.survey = self.survey_members(cluster);
        for obstacle in &self.survey.obstacles {
            self.warning.remind(now, obstacle);
        }
        self.advance_trial(cluster, io);
        let Survey { common, .. } = &self.survey;
        let raises_version = version_in(common) > self.state.version;
        let command = if let Some(attempt) = self.state.pending_migration() {
            match &self.trial {
                Trial::NotBegun | Trial::Running => return,
                // The nodes that we cannot see may have been downgraded, and would stop at
                // `Enable`.
                Trial::Passed if !cluster.sees_quorum() => return,
                Trial::Passed => Command::Enable { capabilities: names(&attempt.capabilities) },
                Trial::Failed(reason) => Command::Abort { error: truncated(reason) },
            }
        } else if common.is_subset(&self.state.enabled) {
            // There is nothing new to enable.
            self.proposals = Interval::default();
            return;
        } else if raises_version && self.state.migration.is_some() && self.request.is_none() {
            // The last attempt failed, and only the operator may start the next one. That holds
            // even if our program has dropped the migration, because other nodes may still have it.
            return;
        } else if raises_version && self.program.has_migration {
            self.prepared_in = Some(cluster.raft.term);
            Command::Prepare { request: self.request, capabilities: names(common) }
        } else {
            // No data has to be migrated, so we need no trial.
            Command::Enable { capabilities: names(common) }
        };
        if self.proposals.fire_if_due(now, timeouts.propose_again) {
            proposals.add_own(&command);
        }
    }

    /// If a migration is pending, begins our trial of it, or checks that its success still counts.
    fn advance_trial(&mut self, cluster: Cluster<'_>, io: &mut Outbox) {
        let Some(attempt) = self.state.pending_migration() else { return };
        match self.trial {
            Trial::NotBegun => self.trial = self.begin_trial(attempt, cluster.peers, io),
            // A trial may take long enough for the operator to downgrade a node.
            Trial::Passed => self.set_verdict(cluster.all_have(&attempt.capabilities)),
            Trial::Running | Trial::Failed(_) => {}
        }
    }

    fn begin_trial(&self, attempt: &Attempt, peers: &Peers, io: &mut Outbox) -> Trial {
        if let Some(missing) = attempt.capabilities.difference(&self.program.capabilities).next() {
            return Trial::Failed(format!("the leader {}", lacks(None, missing)));
        }
        let term = Some(attempt.term);
        let has_survived =
            self.prepared_in == term || peers.dialed().any(|it| it.prepared_in == term);
        // A new cluster serves no calls yet, so it has nothing to lose by trying again.
        if !has_survived && !self.state.is_new() {
            return Trial::Failed("the node that was trying the migration has stopped".into());
        }
        io.push(Action::Apply(Task::TryMigration));
        Trial::Running
    }

    fn survey_members(&self, cluster: Cluster<'_>) -> Survey {
        let Cluster { raft, peers, rosters } = cluster;
        let own = &self.program.capabilities;
        // A new cluster must be able to start while a founder is down. Until it has, we assume that
        // such a node still has what all founders had.
        let founding = if self.state.is_new() { rosters.latest() } else { None };
        let capabilities_of = |id| match peers.info(id) {
            _ if id == raft.id => Some(own),
            Some(peer) => Some(&peer.capabilities),
            None => founding.map(|roster| &roster.capabilities),
        };
        let mut survey = Survey::default();
        for capability in own {
            if self.state.enabled.contains(capability) {
                survey.common.insert(capability.clone());
                continue;
            }
            let has_it = |id| capabilities_of(id).is_some_and(|it| it.contains(capability));
            let members = raft.log.membership().members();
            let Some(lacking) = members.into_iter().find(|id| !has_it(*id)) else {
                survey.common.insert(capability.clone());
                continue;
            };
            let node = rosters.get(lacking).map_or(NodeID(0), |member| member.node);
            if capabilities_of(lacking)
                .is_some_and(|it| differing_migration(it, capability).is_some())
            {
                survey.other_build = Some(node);
            }
            let lack = lacks(peers.info(lacking), capability);
            let text = format!(
                "node {node} {lack}, or is not responding. The cluster will only use it once \
                     all nodes have it"
            );
            survey.obstacles.push(text);
            if peers.info(lacking).is_some() {
                survey.old_programs.insert(node, lack);
            }
        }
        // Two builds that disagree about a migration still share the methods that depend on it.
        if survey.other_build.is_some() {
            survey.common.retain(|it| self.state.enabled.contains(it));
        }
        survey
    }

    /// Asks the next tick to try the migration again, unless we have already tried it for the
    /// request with this ID.
    ///
    /// # Errors
    /// The reason why the attempt for this request failed.
    pub(crate) fn request_migration(&mut self, id: u64) -> Result<(), Incomplete> {
        match &self.state.migration {
            Some(Attempt { request, error: Some(error), .. }) if *request == Some(id) => {
                return Err(failed(error));
            }
            Some(Attempt { error: Some(_), .. }) => self.request = Some(id),
            _ => {}
        }
        Ok(())
    }

    /// Called when this node stops being the leader.
    pub(crate) fn abandon(&mut self) {
        self.survey = Survey::default();
        self.request = None;
    }
}

fn truncated(reason: &str) -> &str {
    reason.char_indices().nth(MAX_REASON).map_or(reason, |(end, _)| &reason[..end])
}

fn names(capabilities: &BTreeSet<String>) -> Vec<&str> {
    capabilities.iter().map(String::as_str).collect()
}

/// Explains why a peer lacks a capability. The text completes "node 1 ...". `peer` is `None` if the
/// peer is not connected.
fn lacks(peer: Option<&PeerInfo>, capability: &str) -> String {
    // A peer that has the same version with a different checksum is not older, and upgrading it
    // would not help.
    if let Some(peer) = peer
        && let Some(version) = differing_migration(&peer.capabilities, capability)
    {
        return format!("runs a program whose migration {version} differs from the leader's");
    }
    format!("runs an older version of the program, without `{capability}`")
}
