//! What a node does again and again: it looks after connections, new methods, timers and certificates.

use super::{Server, TICK};
use crate::server::members::successor;
use crate::state::tasks::Task;
use crate::state::transition::Item;
use crate::wire::network::MAX_UNREAD;
use crate::wire::reminder::REMIND_AFTER;
use little_raft::{ReplicaID, Request};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant, SystemTime};

/// After this time, a new node says why it does not take part.
const LONGEST_START: Duration = Duration::from_secs(5);
/// A node that has sent a message gets answers for at least this long.
const KEEP_ANSWERING: Duration = Duration::from_secs(10);
/// How often a node looks whether its certificate expires.
const LOOK_AT_CERTIFICATE: Duration = Duration::from_secs(5);
/// If a timer is still due after this time, the entry for it may have got lost.
const WAKE_AGAIN: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How often clients are greeted whose requests have to wait.
const REASSURE_AFTER: Duration = Duration::from_millis(200);

impl Server {
    /// What has to be done again and again, whatever arrives.
    pub(super) fn tick(&mut self) -> io::Result<()> {
        let others = self.others();
        self.connect_to(&others);
        self.retry_if_leader_is_gone();
        self.retry_unanswered();
        self.fetch_part_if_lost();
        self.cut_log_if_possible();
        self.tell_who_writes_snapshots();
        self.tell_loading();
        if self.leads() {
            self.look_after_cluster();
        } else {
            self.refer_to_leader();
            self.tell_what_is_loaded();
        }
        self.warn_if_not_taking_part();
        self.look_at_certificate();
        self.reassure_clients();
        self.resume_queries();
        self.delete_backups();
        self.report_status();
        self.stop_if_asked();
        self.adopt_beginning()?;
        self.renew_start()?;
        self.forget_disks(&others)
    }

    /// The addresses of all nodes to which this one needs a connection.
    fn others(&self) -> BTreeMap<ReplicaID, String> {
        let mut others = self.addresses();
        others.extend(self.nodes_to_add());
        // If the log of this node is old, it may not show yet that the leader is a member.
        for (id, node) in self.memory.known.iter() {
            if node.heard_at.is_some_and(|at| at.elapsed() < KEEP_ANSWERING)
                && let Some(address) = node.address()
            {
                others.entry(id).or_insert_with(|| address.clone());
            }
        }
        others.remove(&self.identity.id);
        others
    }

    fn connect_to(&mut self, others: &BTreeMap<ReplicaID, String>) {
        for connection in self.memory.known.keep_links(others) {
            self.network.close(connection);
        }
        if self.network.transport.is_some() {
            self.open_transported(others);
        } else {
            self.memory.known.open_links(others, &self.input_sender);
        }
        let network = &self.network;
        self.memory.known.forget_closed(|connection| network.is_open(connection));
        self.memory.node_of.retain(|connection, _| network.is_open(*connection));
        self.memory.told_percent.retain(|connection, _| network.is_open(*connection));
    }

    /// What only the leader does.
    fn look_after_cluster(&mut self) {
        self.memory.has_led = true;
        self.enable_abilities();
        self.compare_results();
        self.compare_clocks();
        // The next leader goes on from the time in the latest heartbeat.
        self.time();
        self.wake_timers();
        self.take_steps();
        self.hand_over_if_loading();
    }

    /// Says why this node does nothing: it is new, or was removed.
    fn warn_if_not_taking_part(&mut self) {
        if self.may_have_lost_disk && self.began.elapsed() > LONGEST_START {
            self.memory.warnings.still_new.remind(
                REMIND_AFTER,
                "this node is new, or has lost its disk: it waits until more than half of the others answer",
            );
        }
        if let Some(other) = self.memory.removed_by
            && self.raft.leader.is_none()
            && !self.raft.log.membership().members().is_empty()
        {
            let problem = format!(
                "node {other} says that this node was removed from the cluster: stop it, and do not use \
                 its id again"
            );
            self.memory.warnings.removed.remind(REMIND_AFTER, &problem);
        }
    }

    /// A node that has joined belongs to the cluster of its leader.
    fn adopt_beginning(&mut self) -> io::Result<()> {
        if self.identity.beginning.is_none()
            && let Some(leader) = self.raft.leader
            && let Some(hello) = &self.memory.known.get(leader).hello
            && let Some(beginning) = &hello.beginning
        {
            self.identity.set_beginning(Some(beginning.clone()))?;
        }
        Ok(())
    }

    /// A node that was removed may come back with another disk.
    fn forget_disks(&mut self, others: &BTreeMap<ReplicaID, String>) -> io::Result<()> {
        // After a restart, this node does not know yet what is committed, so a later configuration may be the one that
        // counts.
        let memberships = self.raft.log.memberships_from(self.raft.commit);
        let members: BTreeSet<_> = memberships.flat_map(|one| one.members()).collect();
        self.disks
            .retain(|id| members.is_empty() || members.contains(&id) || others.contains_key(&id))
    }

    /// A node without a vote tells the leader how much its state has, because it may be about to get one.
    fn tell_what_is_loaded(&mut self) {
        let loaded = self.loading.loaded();
        let votes = self.raft.log.membership().voters.contains(&self.identity.id);
        if let Some(leader) = self.raft.leader
            && let Some(connection) = self.memory.known.connection(leader)
            && !votes
            && self.memory.known.get_mut(leader).told_loaded.replace(loaded) != Some(loaded)
        {
            self.say_hello(connection, Some(leader));
        }
    }

    /// Tells clients to ask again if their requests were passed on to a leader that is gone.
    fn retry_if_leader_is_gone(&mut self) {
        let leader = self.raft.leader.and_then(|leader| self.memory.known.connection(leader));
        self.retry_relayed(|through| Some(through) != leader);
    }

    /// Allows calls of new methods when the program of every member has them.
    fn enable_abilities(&mut self) {
        // After a restart, it may take long to load the state. Until then, the directory is not complete.
        let term = self.raft.term;
        if self.memory.directory_asked_in < term && self.raft.applied >= self.raft.term_start {
            self.memory.directory_asked_in = term;
            let _ = self.applier.send(Task::Confirm { term });
        }
        if self.memory.directory_known_in < term || self.has_just_proposed() {
            return;
        }
        let enabled = &self.memory.directory.abilities;
        let mut new = Vec::new();
        self.memory.old_programs.clear();
        for ability in self.settings.abilities.difference(enabled) {
            let lacks_it = |id: &ReplicaID| {
                *id != self.identity.id && !self.memory.known.get(*id).can(ability)
            };
            let mut old_node = None;
            // The first entries of a new cluster say which methods there are.
            if !enabled.is_empty() {
                old_node = self.raft.log.membership().members().into_iter().find(lacks_it);
            }
            match old_node {
                None => new.push(ability.clone()),
                Some(id) => {
                    let problem = describe_lack(ability);
                    self.memory.warnings.old_program.remind(
                        REMIND_AFTER,
                        &format!(
                            "node {id} {problem}, or has not answered: `{ability}` is used when all nodes have it"
                        ),
                    );
                    if self.memory.known.get(id).lacks(ability) {
                        self.memory.old_programs.insert(id, problem);
                    }
                }
            }
        }
        if !new.is_empty() {
            let abilities = new.iter().map(String::as_str).collect();
            self.propose_item(&Item::Enable { abilities });
        }
    }

    /// Whether this node has written something of its own into the log that may not be applied yet.
    pub(super) fn has_just_proposed(&self) -> bool {
        self.memory.proposed_at.is_some_and(|at| at.elapsed() < 10 * TICK)
    }

    /// Writes an entry into the log if the time of a timer has come. There, each node calls the method.
    fn wake_timers(&mut self) {
        let Some(timer) = self.memory.timer else { return };
        let woken = self.memory.woken.filter(|(latest, _)| *latest == timer);
        let is_underway = woken.is_some_and(|(_, at)| at.elapsed() < WAKE_AGAIN);
        if !is_underway && self.time() >= timer {
            self.memory.woken = Some((timer, Instant::now()));
            self.propose_soon();
        }
    }

    /// Says that the certificate of this node expires: each day of the last 30, and each minute afterwards.
    fn look_at_certificate(&mut self) {
        let Some(tls) = &self.settings.tls else { return };
        if !self.memory.certificate_checks.is_due(LOOK_AT_CERTIFICATE) {
            return;
        }
        let Some(expires_at) = tls.expires_at() else { return };
        let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
        self.metrics.set_certificate_left(left);
        if left.is_zero() {
            let problem = "the certificate of this node has expired, so it cannot open or accept connections: \
                           replace the file. This needs no restart";
            self.memory.warnings.has_expired.remind(REMIND_AFTER, problem);
        } else if left < 30 * DAY {
            let days = match left.as_secs() / DAY.as_secs() {
                0 => "a day".to_string(),
                full => format!("{} days", full + 1),
            };
            let problem = format!(
                "the certificate of this node expires in less than {days}: replace the file. This needs no \
                 restart"
            );
            self.memory.warnings.expires_soon.remind(DAY, &problem);
        }
    }

    /// Clients leave a node that is silent. So it greets those whose requests have to wait.
    fn reassure_clients(&mut self) {
        if self.memory.reassurances.is_due(REASSURE_AFTER) {
            for connection in self.network.held() {
                self.say_hello(connection, None);
            }
        }
    }

    /// Queries have waited because their clients had not read earlier answers. Now they have, or are gone.
    fn resume_queries(&mut self) {
        let network = &self.network;
        for connection in self.limits.unread.remove_if(|id| network.unsent(id) <= MAX_UNREAD / 2) {
            let is_open = network.is_open(connection);
            let _ = self.applier.send(Task::Resume { connection, is_open });
        }
    }

    /// Hands the leadership over before the node stops, so that clients need not wait for an election.
    fn stop_if_asked(&mut self) {
        let Some(since) = self.memory.stopping_since else { return };
        let has_time = since.elapsed() < 2 * self.settings.election_timeout.1;
        if has_time && let Some(next) = successor(&self.raft, &self.memory.known) {
            // This is rejected while the transfer is in progress.
            let _ = self.raft.request(Request::TransferLeadership(next));
            return;
        }
        self.memory.is_stopped = true;
    }
}

/// What a node runs that cannot do what others can.
pub(super) fn describe_lack(ability: &str) -> String {
    format!("runs an older version of the program, without `{ability}`")
}
