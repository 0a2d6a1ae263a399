//! Drives the Raft core: feeds it messages and proposals, and passes on what comes out of it.

use super::calls::reads::{Readiness, read_time};
use super::frames::Unhandled;
use super::io::Action;
use super::log::replication;
use super::members::catch_up::MIN_LAG;
use super::members::upgrade::Cluster;
use super::{Leadership, Server};
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::fsm::snapshot::StateHeader;
use crate::fsm::tasks::Task;
use crate::proto::frame::ConnectionID;
use crate::proto::log::{NodeRaft, NodeUpdate, RaftMessage};
use crate::proto::message::PeerMessage;
use little_raft::{Body, Hint, LogId, ReplicaID};
use rand::RngExt;
use std::collections::BTreeSet;
use std::time::Duration;

/// Restores the core from the WAL. The core treats everything up to `commit` as already applied, so
/// the caller has to replay those entries itself.
pub(super) fn load_raft(
    config: &Config, replica: ReplicaID, log: Option<NodeUpdate>, commit: LogId, seed: u64,
) -> Result<NodeRaft, Error> {
    let timeouts = &config.timeouts;
    let election = timeouts.min_election..=timeouts.max_election;
    let noop = Default::default();
    let mut raft =
        NodeRaft::new(replica, BTreeSet::new(), noop, timeouts.heartbeat, election, seed);
    // A batch size of 0 keeps the core from putting entries into its Appends, because `window.rs`
    // sends them. The second limit then only says how many entries a follower may lack and still
    // count as caught up.
    raft.set_limits(0, MIN_LAG);
    if raft.load(log, commit.index).is_err() || !raft.log.contains_or_compacted(commit) {
        let text = format!(
            "the log in {} is inconsistent, or is missing entry {}, which this node has applied. \
             {}",
            config.data_dir.display(),
            commit.index,
            config.replacement_advice()
        );
        return Err(Error::new(ErrorKind::Corrupt, text));
    }
    Ok(raft)
}

impl Server {
    pub(super) fn handle_raft(
        &mut self, connection: ConnectionID, message: RaftMessage,
    ) -> Result<(), Unhandled> {
        let from = message.from_id;
        let is_for_us =
            self.peers.sender(connection) == Some(from) && message.to_id == self.raft.id;
        if !is_for_us || !self.is_in_cluster() {
            return Ok(());
        }
        if let Some(index) = replication::conflict(&self.raft, &message) {
            let text = format!(
                "the leader's log conflicts with committed entry {index} in {}, so some \
                 acknowledged writes only exist on this node. Was another node's data directory \
                 rolled back? Do not delete this one. To continue without those writes, start node \
                 {} with an empty data directory, and `add` it again",
                self.config.data_dir.display(),
                self.config.node
            );
            self.stop(Err(Error::new(ErrorKind::LogConflict, text)));
            return Ok(());
        }
        if let Some(acknowledged) = replication::lost_entries(&self.raft, &message) {
            self.peers.send(from, &PeerMessage::LostEntries { acknowledged }, &mut self.io);
            return Ok(());
        }
        // Our responses wait for the disk, so they would pile up for as long as it hangs.
        let is_append = matches!(message.body, Body::Append { .. });
        if is_append && message.term == self.raft.term && self.wal.is_stalled(self.now.monotonic) {
            return Ok(());
        }
        let Some(message) = self.hold_back_snapshot(message)? else { return Ok(()) };
        // Once we hold one Append, later ones have to queue behind it.
        let is_backed_up = !self.held_appends.is_empty() || !self.has_room_for_entries();
        if is_backed_up && is_append {
            self.defer_append(message);
        } else {
            self.step(message);
        }
        Ok(())
    }

    /// Keeps the entries of an Append for later, and lets the core answer a heartbeat in its place.
    fn defer_append(&mut self, append: RaftMessage) {
        self.held_appends.drop_terms_before(append.term);
        if self.held_appends.is_empty() && replication::is_urgent(&append, &self.raft) {
            return self.step(append);
        }
        let Some(heartbeat) = replication::heartbeat_for(&append, &self.raft) else { return };
        self.held_appends.push(append, self.windows.limit());
        self.step(heartbeat);
    }

    /// Whether our applier, our disk and compaction are keeping up, so that we can accept more
    /// entries from the leader.
    fn has_room_for_entries(&self) -> bool {
        let share = &self.shared.budget.replication;
        let waiting = || share.used() + replication::unpersisted(&self.raft);
        self.leads() || (waiting() <= share.limit && !self.compaction.is_full())
    }

    /// Hands a message to the core, after showing it to the components that track replication.
    pub(super) fn step(&mut self, message: RaftMessage) {
        self.loader.observe(&message);
        self.windows.observe(&message, &self.raft, &self.archive);
        self.catch_up.observe(&message);
        self.raft.step(self.now.monotonic, message);
        self.rosters.scan(&self.raft);
        self.handle_leader_change();
    }

    /// Sends the core's messages. An `InstallSnapshot` goes to `transfers` instead, which sends it
    /// once there is a file to offer.
    pub(super) fn route(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            match message.body {
                Body::InstallSnapshot { .. } => self.transfers.request(self.now.monotonic, message),
                _ => self.send_to_peer(message),
            }
        }
    }

    pub(super) fn send_to_peer(&mut self, message: RaftMessage) {
        let abstains = self.resignation.abstains(self.now.monotonic, &self.config.timeouts);
        if abstains && replication::is_request(&message) {
            return;
        }
        if let Some(connection) = self.peers.connection_to(message.to_id) {
            let clock = self.clock.message(self.now, message.to_id);
            replication::send(message, &clock, connection, &mut self.io);
        }
    }

    /// Adapts the election timeout to our disk, and tells the nodes that are waiting for that disk
    /// not to give up on us.
    ///
    /// Each node scales its timeouts to its own disk. Without this, a candidate with a fast disk
    /// would start the next term just before our vote arrived, over and over (§5.6). And if it did
    /// win, it would step down while we were still writing its first entry.
    pub(super) fn tick_slow_disk(&mut self) {
        let now = self.now.monotonic;
        self.wal.adapt_election_timeout(now, &mut self.raft);
        let period = self.config.timeouts.heartbeat;
        if !self.wal.is_slow(now) || !self.schedule.persisting.fire_if_due(now, period) {
            return;
        }
        if let Some(leader) = self.leader() {
            self.peers.send(leader, &PeerMessage::Busy, &mut self.io);
        } else if self.wal.holds_vote(&self.raft) {
            // The other voters must not start an election of their own either.
            self.peers.broadcast(&PeerMessage::Busy, &mut self.io);
        }
    }

    /// Handles a peer's message that it is alive, but held up by its disk or by a long Append.
    ///
    /// A leader counts that as a sign of life, so that it does not step down for lack of a quorum.
    /// If there is no leader, the peer is probably persisting a vote, so we restart our election
    /// timer to give that election time to finish.
    pub(super) fn handle_busy(&mut self, from: ReplicaID) {
        let now = self.now.monotonic;
        if self.leads() {
            self.raft.hint(now, Hint::Streaming(from));
        } else if self.leader().is_none() {
            let timeout = self.random.random_range(self.raft.election_timeout.clone());
            self.raft.campaign_at(now + timeout);
        }
    }

    /// Checks whether the leader, the term or our connection to the leader has changed. If so, the
    /// requests that depended on the old one have to start over.
    pub(super) fn handle_leader_change(&mut self) {
        let previous = self.leadership;
        let leadership = Leadership { leader: self.leader(), term: self.raft.term };
        let through = self.leader().and_then(|leader| self.peers.connection_to(leader));
        let is_new = leadership != previous;
        if is_new || self.forwarder.leader_connection() != through {
            self.forwarder.set_leader(through, &mut self.io);
            self.reads.abandon(&mut self.io);
        }
        if is_new {
            self.leadership = leadership;
            self.has_had_leader |= self.leader().is_some();
            self.schedule.tick_at = Duration::ZERO;
            if previous.leader == Some(self.raft.id) {
                self.proposals.abandon(&mut self.io);
                self.upgrade.abandon();
                self.io.push(Action::Apply(Task::RetryQueries));
            }
        }
    }

    /// Runs one iteration of the core, in five steps:
    ///
    /// 1. Give the core its input: the Appends that we held back, new commands and new reads.
    /// 2. If the core has a new snapshot, have the applier load it.
    /// 3. Start the next WAL write, and send the core's messages.
    /// 4. Hand the committed entries to the applier.
    /// 5. Hand the applier the reads that are ready.
    ///
    /// The order lets an entry be sent in the same iteration in which it is proposed, and queues
    /// each read behind the entries that it has to see.
    pub(super) fn replicate(&mut self) {
        let now = self.now.monotonic;
        while !self.held_appends.is_empty()
            && self.has_room_for_entries()
            && let Some(message) = self.held_appends.pop()
        {
            self.step(message);
        }
        // While a WAL write is in flight, new commands and reads pile up, for at most `slow_fsync`,
        // and then share one entry and one round of heartbeats. If commands are still pouring in,
        // we leave the entry open and ask to be polled again at once.
        if self.wal.admits_entries(now) {
            self.schedule.polls_again = self.proposals.poll_growth();
            if !self.schedule.polls_again {
                self.propose();
            }
            if self.leads() && self.reads.has_new() {
                let time = self.clock.advance(self.now, &self.raft, &self.rosters);
                self.reads.begin(read_time(time, &self.raft), &mut self.raft);
            }
        }

        // The core only hands a snapshot over once it is durable in the WAL. So although this comes
        // before the WAL write below, the applier never discards its state too early.
        if self.raft.take_restore().is_some() {
            self.import();
        }

        let mut messages = self.wal.poll(now, &mut self.raft, &mut self.io);
        self.windows.fill(&mut messages, &self.raft, &self.archive);
        self.archive.load(&self.windows.next_in_archive(&self.raft), &mut self.io);
        self.route(messages);
        self.rosters.scan(&self.raft);
        self.handle_leader_change();

        let is_loading = self.loader.is_loading(&self.raft);
        while self.raft.next_to_apply().is_some() {
            let id = self.raft.entry_applied();
            self.apply(id.index, is_loading);
        }
        self.wal.record_commit(now, &self.raft, &mut self.io);
        // We only stop accepting entries once a checkpoint is under way. If we left that to the
        // next tick, a fast link could push the log far past its limit in the meantime.
        if self.compaction.is_over_limit() {
            self.tick_compaction();
        }
        self.loader.poll(&self.raft, &mut self.io);

        // Publish a new membership before we release any reads, so that a program which reads and
        // then looks at the status never finds older members there.
        self.publish_new_membership();
        if let Some(leader) = self.forwarder.leader_connection() {
            self.reads.ask(leader, &mut self.io);
        }
        // While the state is loading, reads stay with us rather than in the applier's queue, where
        // they could be stuck for minutes. Here they can time out, so that their clients try
        // another node.
        if !is_loading {
            let readiness = if !self.loader.is_marked_current() || self.has_predecessors_state() {
                Readiness::NotCurrent
            } else if !self.upgrade.has_begun_serving() {
                Readiness::NotServingYet
            } else {
                Readiness::Ready
            };
            self.reads.poll_confirmed(now, &self.raft, &mut self.io);
            self.reads.release(&self.raft, readiness, &mut self.backups, &mut self.io);
        }
    }

    pub(super) fn propose(&mut self) {
        if self.proposals.has_next() {
            let time = self.clock.advance(self.now, &self.raft, &self.rosters);
            self.proposals.propose(self.now.monotonic, time, &mut self.raft, &mut self.io);
        }
    }

    /// Queues the committed entry at `index` for the applier.
    pub(super) fn apply(&mut self, index: usize, is_loading: bool) {
        let Some(entry) = self.raft.log.entry(index) else { return };
        let id = LogId { term: entry.term, index };
        // An entry has at most one batch. One that only changes the membership has none.
        let batch = entry.transitions.first().cloned().unwrap_or_default();
        self.compaction.count(batch.commands.len());
        self.divergence.count(batch.commands.len());
        let metrics = &self.shared.metrics;
        self.proposals.apply(self.now.monotonic, id, batch, is_loading, metrics, &mut self.io);
    }

    /// The leader's periodic work: upgrades, the cluster time and timers.
    pub(super) fn tick_leader(&mut self) {
        let now = self.now.monotonic;
        if !self.leads() {
            return;
        }
        let Server { raft, peers, rosters, proposals, config: Config { timeouts, .. }, .. } = self;
        let cluster = Cluster { raft, peers, rosters };
        // An earlier leader may have ended a migration that still looks pending in our state.
        if self.upgrade.has_applied_term(raft) {
            self.upgrade.tick(now, cluster, timeouts, proposals, &mut self.io);
        }
        let skew = self.clock.check(self.now, raft, rosters, timeouts.max_clock_skew);
        self.shared.metrics.clock_skew.set(skew.as_secs_f64());
        // Advance the time even when we are idle. Heartbeats carry it, and the next leader
        // continues from the latest one that it has seen.
        let time = self.clock.advance(self.now, raft, rosters);
        self.next_timer.tick(now, time, timeouts, proposals);
    }

    pub(super) fn handle_state_header(&mut self, header: StateHeader) {
        // If all nodes have restarted, only their states know how far the cluster time had got.
        if let Some(roster) = self.rosters.at(header.last.index) {
            self.clock.see(self.now.monotonic, roster.time_epoch, header.time, &self.rosters);
        }
        self.upgrade.set_state(header);
    }
}
