//! Changes of the cluster that clients wait for.

use super::upkeep::describe_lack;
use super::{Memory, Server};
use crate::server::members::{Step, rejected};
use crate::state::tasks::Origin;
use crate::state::transition::Item;
use crate::wire::frames::{AdminCommand, AdminRequest, Ending};
use crate::wire::values::packed_unit;
use little_raft::{Index, ReplicaID, Role};
use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, Instant};

/// When something has kept a change from happening for this long, the change is refused.
const LONGEST_OBSTACLE: Duration = Duration::from_secs(60);
/// A client that waits for a change is told this often what the change waits for.
const TELL_AFTER: Duration = Duration::from_secs(3);

/// No change of the cluster is tried for longer.
const LONGEST_COMMAND: Duration = Duration::from_secs(3600);

/// A change of the cluster that is not complete.
pub(super) struct PendingCommand {
    pub(super) origin: Origin,
    command: AdminCommand,
    /// A new node gets no vote before it has applied everything that was decided when this was asked for.
    must_have_loaded: Index,
    /// When there was last no obstacle to the change, or when it was asked for.
    unobstructed_at: Instant,
    /// After this time, the client does not wait for it any more.
    deadline: Instant,
    /// When the client was last told what the change waits for.
    told_at: Instant,
    /// This leader has taken a step of it. Steps are never taken back.
    has_begun: bool,
}

impl Server {
    pub(super) fn take_admin_request(&mut self, origin: Origin, request: AdminRequest) {
        let AdminRequest { command, timeout } = request;
        // Two clients may ask for the same change. Both get an answer.
        let is_replaced = |old: &mut PendingCommand| {
            old.origin == origin || (old.command.is_replaced_by(&command) && old.command != command)
        };
        for old in self.memory.admin_commands.extract_if(.., is_replaced).collect::<Vec<_>>() {
            if old.origin != origin {
                self.give_up(&old, "a newer request has replaced this one");
            }
        }
        if let AdminCommand::Add { id, .. } = &command {
            // The problem may have been solved.
            self.memory.known.get_mut(*id).problem = None;
        }
        let now = Instant::now();
        let deadline = now + timeout.min(LONGEST_COMMAND);
        self.memory.admin_commands.push(PendingCommand {
            origin,
            command,
            must_have_loaded: self.raft.commit,
            unobstructed_at: now,
            deadline,
            told_at: now,
            has_begun: false,
        });
    }

    /// The addresses of nodes that are to be added. They must answer before that.
    pub(super) fn nodes_to_add(&self) -> BTreeMap<ReplicaID, String> {
        let members = self.raft.log.membership().members();
        let mut nodes = BTreeMap::new();
        for pending in &self.memory.admin_commands {
            if let AdminCommand::Add { id, address, .. } = &pending.command
                && !members.contains(id)
            {
                nodes.insert(*id, address.clone());
            }
        }
        nodes
    }

    /// Takes the next step of each change of the cluster.
    pub(super) fn take_steps(&mut self) {
        for mut pending in take(&mut self.memory.admin_commands) {
            let origin = pending.origin;
            if !self.network.is_open(origin.connection) {
                continue;
            }
            let step = match self.obstacle(&pending.command) {
                Some(Step::Wait(reason))
                    if pending.unobstructed_at.elapsed() > LONGEST_OBSTACLE =>
                {
                    Step::Refuse(reason)
                }
                Some(step) => step,
                None => {
                    pending.unobstructed_at = Instant::now();
                    self.wait_for_loading(&pending).unwrap_or_else(|| {
                        let Memory { directory, known, .. } = &self.memory;
                        pending.command.next_step(&self.raft, directory, known)
                    })
                }
            };
            let step = match step {
                Step::Request(next) if Instant::now() < pending.deadline => {
                    match self.raft.request(next.clone()) {
                        Ok(()) => Step::Request(next),
                        Err(reason) => rejected(&self.raft, next, reason),
                    }
                }
                step => step,
            };
            let reason = match &step {
                Step::Done => {
                    self.reply(origin, Ending::Done, &packed_unit());
                    continue;
                }
                Step::Refuse(reason) => {
                    self.give_up(&pending, reason);
                    continue;
                }
                Step::Wait(reason) => reason,
                _ => "the change is not complete",
            };
            if Instant::now() >= pending.deadline {
                self.give_up(&pending, &format!("it took too long: {reason}"));
                continue;
            }
            if pending.told_at.elapsed() > TELL_AFTER {
                self.reply(origin, Ending::Underway, reason.as_bytes());
                pending.told_at = Instant::now();
            }
            pending.has_begun |= self.changes_cluster(&pending.command, &step);
            self.take_step(&pending.command, step);
            self.memory.admin_commands.push(pending);
        }
    }

    fn changes_cluster(&self, command: &AdminCommand, step: &Step) -> bool {
        match (step, command) {
            (Step::Wait(_), _) => false,
            // The log lacks the addresses of the first members. To record one changes nothing.
            (Step::SetAddress, AdminCommand::Add { id, address, .. }) => {
                self.addresses().get(id) != Some(address)
            }
            _ => true,
        }
    }

    /// Tells a client that this node takes no further step of its change. That is a refusal only if
    /// the change can no longer happen.
    fn give_up(&mut self, pending: &PendingCommand, reason: &str) {
        // The client may have sent the same request to an earlier leader, whose steps show only in
        // the log.
        let is_in_flight = match &pending.command {
            AdminCommand::Add { id, .. } => {
                let is_learner = self.raft.log.membership().learners.contains(id);
                is_learner || self.raft.status().is_changing
            }
            AdminCommand::Remove { .. } => self.raft.status().is_changing,
            AdminCommand::Transfer { .. } => {
                matches!(self.raft.role, Role::Leader { transferee: Some(_), .. })
            }
        };
        let may_happen = pending.has_begun || is_in_flight;
        let ending = if may_happen { Ending::Unknown } else { Ending::Refused };
        self.reply(pending.origin, ending, reason.as_bytes());
    }

    /// Why a change must wait, if there is a reason. A node that is added must have answered, because otherwise the
    /// cluster could wait for a node that does not exist, or that belongs to another cluster.
    fn obstacle(&self, command: &AdminCommand) -> Option<Step> {
        // Before the state of a leader is loaded, it does not know all addresses and methods of the nodes.
        let needs_directory = !matches!(command, AdminCommand::Transfer { .. });
        if needs_directory && self.memory.directory_known_in < self.raft.term {
            return Some(Step::Wait("the node that leads still loads its state".into()));
        }
        let AdminCommand::Add { id, address, votes } = command else { return None };
        let members = self.raft.log.membership();
        if *votes
            && !members.voters.contains(id)
            && let Some(missing) = self.missing_method(*id)
        {
            return Some(Step::Wait(format!("node {id} {}", describe_lack(missing))));
        }
        if members.members().contains(id) {
            let is_complete = *votes
                && members.voters.contains(id)
                && self.memory.directory.addresses.get(id) == Some(address);
            let is_silent = !self.is_reachable(*id);
            let problem = format!(
                "node {id} is a member, but does not answer at {address}: start it, or remove it if its data \
                 is lost"
            );
            // If the change is not complete, the new address may be what helps.
            return (is_complete && is_silent).then_some(Step::Wait(problem));
        }
        let connection = self.memory.known.connection(*id);
        if connection.is_some_and(|connection| self.memory.node_of.get(&connection) == Some(id)) {
            return None;
        }
        match &self.memory.known.get(*id).problem {
            Some(problem) if problem.is_lasting => Some(Step::Refuse(problem.text.clone())),
            Some(problem) => Some(Step::Wait(problem.text.clone())),
            None => Some(Step::Wait(format!("node {id} at {address} has not answered yet"))),
        }
    }

    /// Whether a learner that will vote still loads its state. It may have the log, and be unable to apply it.
    fn wait_for_loading(&self, pending: &PendingCommand) -> Option<Step> {
        let AdminCommand::Add { id, votes: true, .. } = &pending.command else { return None };
        let loaded = self.memory.known.get(*id).hello.as_ref().map_or(0, |hello| hello.loaded);
        let is_learner = self.raft.log.membership().learners.contains(id);
        (is_learner && loaded < pending.must_have_loaded)
            .then(|| Step::Wait(format!("node {id} is getting the data")))
    }

    /// A method that is in use, but which the program of a node lacks. The node would stop at a call of it.
    fn missing_method(&self, id: ReplicaID) -> Option<&String> {
        let node = self.memory.known.get(id);
        let in_use = &self.memory.directory.abilities;
        self.settings.abilities.intersection(in_use).find(|method| node.lacks(method))
    }

    fn take_step(&mut self, command: &AdminCommand, step: Step) {
        let is_proposed = self.has_just_proposed();
        match (step, command) {
            (Step::SetAddress, AdminCommand::Add { id, address, .. }) if !is_proposed => {
                self.propose_item(&Item::Address { id: *id, address });
            }
            (Step::Forget, AdminCommand::Remove { id }) if !is_proposed => {
                self.propose_item(&Item::Forget { id: *id });
            }
            _ => {}
        }
    }
}
