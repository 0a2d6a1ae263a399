//! A replica that belongs to a group: which packets it may act on, where its peers are, and whether
//! it is [fenced](FenceReason).
//!
//! Nobody keeps calling a member that was removed, and the member may have been off at the time. So
//! a removed replica has to find out for itself. Whenever it has no leader, it asks its seeds and
//! the members for the latest committed membership.
//!
//! One kind of removal is not final. With `Config::replacing`, a start without the volume lets an
//! empty directory take our [seat](Seats). If we find that seat still taken at our own address, no
//! operator has removed us, and its holder cannot be running. So we *return*: we ask to be added
//! under a new ID, and keep our log, like a directory that has moved. Only one process answers at
//! an address, so two directories can only take turns as often as somebody restarts them.

use super::rollback::RollbackDetector;
use super::succession::QuorumTracker;
use crate::api::address::Address;
use crate::api::config::{Config, Joining};
use crate::api::error::FenceReason;
use crate::protocol::check::CheckMeta;
use crate::protocol::discovery::{DiscoveryRequest, DiscoveryResponse, Header, Newcomer, Presence};
use crate::protocol::message::Change;
use crate::protocol::meta::{Addresses, CommittedMembership, GroupID, HighWaterMark};
use crate::protocol::meta::{
    HighWaterMarks, MemberMeta, Seats, Succession, Successor, generate_replica_id,
};
use crate::protocol::nomination::Nominations;
use crate::protocol::stats::PeerStats;
use little_raft::{Body, LogId, Membership, ReplicaID, Status, Term};
use little_raft_system as system;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Instant;

pub(crate) struct LocalMember {
    member_meta: MemberMeta,
    /// Whether `member_meta` has changed since it was last taken to be stored.
    has_changed: bool,
    seeds: BTreeSet<Address>,
    joining: Joining,
    nonce: u64,
    detector: RollbackDetector,
    quorum: QuorumTracker,
    /// Who has last sent us a packet from each address that we know.
    senders: BTreeMap<Address, ReplicaID>,
    /// The latest committed membership that we know, from our own log or from a discovery response.
    committed: CommittedMembership,
    /// The membership from which we have built `committed`, so that we only rebuild it after a
    /// change.
    committed_source: Option<Arc<Membership>>,
    /// The latest membership in our log.
    membership: Arc<Membership>,
    /// While we ask to return to our seat, the ID that we are going to have.
    next_id: Option<ReplicaID>,
}

/// Whom a packet comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A replica of our group that has addressed the packet to our ID.
    Peer,
    /// A replica of another group with our name, which expects one of its members at our address.
    Rival(GroupID),
    /// Anybody else. We only exchange discovery messages with it.
    Stranger,
}

impl LocalMember {
    /// `member_meta` must be durable, along with our new incarnation.
    pub(crate) fn new(
        member_meta: MemberMeta, config: &Config, seeds: BTreeSet<Address>, marks: HighWaterMarks,
    ) -> LocalMember {
        LocalMember {
            committed: member_meta.joined_in.clone(),
            committed_source: None,
            detector: RollbackDetector::new(
                member_meta.id,
                member_meta.incarnations.current(),
                marks,
            ),
            member_meta,
            has_changed: false,
            senders: BTreeMap::new(),
            quorum: QuorumTracker::new(config.longest_election_timeout()),
            seeds,
            joining: config.joining,
            nonce: system::random(),
            membership: Arc::default(),
            next_id: None,
        }
    }

    pub(crate) fn id(&self) -> ReplicaID {
        self.member_meta.id
    }

    pub(crate) fn group(&self) -> GroupID {
        self.member_meta.group
    }

    pub(crate) fn addresses(&self) -> &Addresses {
        &self.member_meta.addresses
    }

    pub(crate) fn meta(&self) -> &MemberMeta {
        &self.member_meta
    }

    /// The address of a peer. Returns `None` for the member that we are replacing, because we would
    /// only dial ourselves.
    pub(crate) fn address_of_peer(&self, id: ReplicaID) -> Option<&Address> {
        self.addresses().get(&id).filter(|address| **address != self.member_meta.address)
    }

    /// Whether another replica runs at this member's address, even if only an empty one.
    pub(crate) fn is_displaced(&self, id: ReplicaID) -> bool {
        match self.address_of_peer(id) {
            Some(address) => self.senders.get(address).is_some_and(|sender| *sender != id),
            None => id != self.id(),
        }
    }

    pub(crate) fn marks(&self) -> &HighWaterMarks {
        self.detector.marks()
    }

    pub(crate) fn fenced(&self) -> Option<FenceReason> {
        self.member_meta.fenced
    }

    /// Returns the metadata if it has to be stored.
    pub(crate) fn take_change(&mut self) -> Option<MemberMeta> {
        take(&mut self.has_changed).then(|| self.member_meta.clone())
    }

    pub(crate) fn fence(&mut self, reason: FenceReason) {
        if self.member_meta.fenced.is_none() {
            self.member_meta.fenced = Some(reason);
            self.has_changed = true;
        }
    }

    pub(crate) fn set_check(&mut self, check: CheckMeta) {
        self.has_changed |= replace(&mut self.member_meta.check, check) != check;
    }

    pub(crate) fn set_upgraded(&mut self, is_upgraded: bool) {
        self.has_changed |= replace(&mut self.member_meta.is_upgraded, is_upgraded) != is_upgraded;
    }

    pub(crate) fn nominations(&self) -> &Nominations {
        &self.member_meta.nominations
    }

    pub(crate) fn learn_nominations(&mut self, nominations: &Nominations) {
        if nominations.index > self.member_meta.nominations.index {
            self.member_meta.nominations = nominations.clone();
            self.has_changed = true;
        }
    }

    /// Takes note of a replica that we are asked to add, as the leader. Returns false if an
    /// operator has removed the seat that the newcomer claims.
    pub(crate) fn on_newcomer(&mut self, newcomer: &Newcomer) -> bool {
        if let Some(seat) = newcomer.seat {
            if !self.membership.members().into_iter().any(|id| self.seat_of(id) == seat) {
                return false;
            }
            self.learn_seats(&Seats::from([(newcomer.id, seat)]));
        }
        self.learn_address(newcomer.id, &newcomer.address);
        true
    }

    fn seat_of(&self, id: ReplicaID) -> ReplicaID {
        self.member_meta.seats.get(&id).copied().unwrap_or(id)
    }

    pub(crate) fn seat_at(&self, address: &Address) -> Option<ReplicaID> {
        self.member_at(address).map(|id| self.seat_of(id))
    }

    fn seats_of(&self, ids: &BTreeSet<ReplicaID>) -> Seats {
        ids.iter().filter_map(|id| Some((*id, *self.member_meta.seats.get(id)?))).collect()
    }

    fn learn_seats(&mut self, seats: &Seats) {
        for (id, seat) in seats {
            if let Entry::Vacant(entry) = self.member_meta.seats.entry(*id) {
                entry.insert(*seat);
                self.has_changed = true;
            }
        }
    }

    fn learn_address(&mut self, id: ReplicaID, address: &Address) {
        if let Entry::Vacant(entry) = self.member_meta.addresses.entry(id) {
            entry.insert(address.clone());
            self.has_changed = true;
        }
    }

    /// The addresses of these replicas.
    pub(crate) fn locate(&self, ids: impl IntoIterator<Item = ReplicaID>) -> Addresses {
        ids.into_iter().filter_map(|id| Some((id, self.addresses().get(&id)?.clone()))).collect()
    }

    /// Starts our own high-water mark, if the message that the core is about to send is part of
    /// replication.
    pub(crate) fn on_sending<T, D>(&mut self, body: &Body<T, D>) {
        if !matches!(body, Body::RequestVote { .. } | Body::Vote { .. } | Body::NewerTerm) {
            self.detector.on_replication();
        }
    }

    /// Builds a packet's header. `members` are the members of all memberships in the message.
    pub(crate) fn header(
        &self, to: Option<ReplicaID>, members: BTreeSet<ReplicaID>, stats: PeerStats,
    ) -> Header {
        let marks = self.marks().clone();
        Header {
            from: self.member_meta.id,
            to,
            marks,
            seats: self.seats_of(&members),
            addresses: self.locate(members),
            stats,
            succession: self.member_meta.succession,
            quorum_since: self.quorum.since(),
            ..Header::default()
        }
    }

    /// Decides whom a packet comes from, and learns from its header, which may fence us. `last` is
    /// the end of our log.
    pub(crate) fn on_header(
        &mut self, from: &Address, group_id: Option<GroupID>, header: &Header, last: LogId,
        now: Instant,
    ) -> Origin {
        self.quorum.on_time(now);
        if self.senders.get(from) != Some(&header.from) && self.member_at(from).is_some() {
            self.senders.insert(from.clone(), header.from);
        }
        let Some(group) = group_id else { return Origin::Stranger };
        if group != self.member_meta.group {
            return if header.to.is_some() { Origin::Rival(group) } else { Origin::Stranger };
        }
        let own = header.marks.get(&self.member_meta.id);
        if own.is_some_and(|mark| !self.member_meta.incarnations.covers(*mark, last.index)) {
            self.fence(FenceReason::RolledBack);
        }
        self.detector.on_marks(&header.marks);
        self.quorum.on_heard(header.quorum_since);
        self.update_succession(header.succession);
        if header.to != Some(self.member_meta.id) {
            return Origin::Stranger;
        }
        self.learn_address(header.from, from);
        for (id, address) in &header.addresses {
            self.learn_address(*id, address);
        }
        self.learn_seats(&header.seats);
        if let Some(nominations) = &header.nominations {
            self.learn_nominations(nominations);
        }
        Origin::Peer
    }

    /// Nobody can stop a sole initial member from bootstrapping a second group after its disk was
    /// wiped, so its new group yields to an older group. If several members have agreed on a
    /// bootstrap, the older group is more likely a leftover.
    pub(crate) fn yields_to(&self, rival: GroupID) -> bool {
        self.member_meta.bootstrapped_alone && rival < self.member_meta.group
    }

    /// A member of another group of our name has answered at `address`. Returns whether we expected
    /// one of our own members there.
    pub(crate) fn on_other_group(&mut self, address: &Address, group: GroupID) -> bool {
        let Some(found_at) = self.member_at(address) else { return false };
        let successor = group.may_succeed(self.group()).then_some(Successor { group, found_at });
        self.update_succession(Succession { successor, kept_beside: None });
        true
    }

    fn member_at(&self, address: &Address) -> Option<ReplicaID> {
        self.membership.members().into_iter().find(|id| self.addresses().get(id) == Some(address))
    }

    pub(crate) fn is_obsolete(&self) -> bool {
        self.member_meta.succession.is_obsolete()
    }

    pub(crate) fn keep_group(&mut self) {
        self.update_succession(self.member_meta.succession.kept());
    }

    fn update_succession(&mut self, news: Succession) {
        let known = &mut self.member_meta.succession;
        let merged = known.merged(news, &self.membership, self.quorum.since());
        self.has_changed |= replace(known, merged) != merged;
    }

    /// Updates the committed membership, and fences us if we were removed. If `awaits_writes` is
    /// set, we put the fencing off, so that our callers still get their outcomes. Our log must be
    /// durable up to `last`, and applied up to an entry of `applied_term`.
    pub(crate) fn on_status(
        &mut self, status: &Status, applied_term: Term, last: LogId, awaits_writes: bool,
        now: Instant,
    ) {
        self.detector.on_status(status);
        self.membership.clone_from(&status.membership);
        self.quorum.on_status(status.leader.is_some(), now);
        self.update_succession(Succession::default());
        if !status.is_changing && status.commit >= self.committed.index {
            self.committed.index = status.commit;
            self.committed.term = applied_term;
            if !self.committed_source.as_ref().is_some_and(|it| Arc::ptr_eq(it, &status.membership))
            {
                self.committed.members = self.locate(status.membership.members());
                self.committed.seats = self.seats_of(&status.membership.members());
                self.committed_source = Some(status.membership.clone());
            }
        }
        // `committed` is never older than our admission. If our log goes beyond `committed`, we may
        // have been added again, so we wait for a newer committed membership.
        let is_conclusive =
            LogId { term: self.committed.term, index: self.committed.index } >= last;
        let is_member = self.committed.members.contains_key(&self.member_meta.id);
        if is_conclusive && !is_member && !awaits_writes {
            self.on_removed(status);
        }
    }

    /// Fences us, or takes the next step of our return.
    fn on_removed(&mut self, status: &Status) {
        let members = &self.committed.members;
        let has_stand_in = members.keys().any(|id| self.is_stand_in(*id));
        if !has_stand_in || self.fenced().is_some() {
            self.next_id = None;
            return self.fence(FenceReason::Removed);
        }
        let id = *self.next_id.get_or_insert_with(generate_replica_id);
        // The next core could not finish an entry or a read that the current core has begun.
        let is_core_idle = status.leader.is_none() && status.applied == status.commit;
        if members.contains_key(&id) && is_core_idle {
            let incarnation = self.member_meta.incarnations.current();
            self.detector = RollbackDetector::new(id, incarnation, self.marks().clone());
            self.member_meta.former_ids.push(self.member_meta.id);
            self.member_meta.id = id;
            self.member_meta.joined_in = self.committed.clone();
            self.next_id = None;
            self.has_changed = true;
        }
    }

    /// Whether `id` is another replica that holds our seat, and we may take the seat back.
    fn is_stand_in(&self, id: ReplicaID) -> bool {
        let has_our_seat = self.seat_of(id) == self.seat_of(self.id());
        self.joining == Joining::Replacing && id != self.id() && has_our_seat
    }

    /// Builds the request with which we claim our seat under `id`.
    fn claim_seat(&self, id: ReplicaID) -> Newcomer {
        Newcomer {
            id,
            address: self.member_meta.address.clone(),
            former_ids: Vec::new(),
            is_initialized: id == self.id(),
            may_replace: true,
            seat: Some(self.seat_of(self.id())),
        }
    }

    /// If we are back before our stand-in became a voter, the stand-in would stay a learner for
    /// good. So we claim our seat, because the leader drops the stand-in when it is asked to add
    /// us.
    pub(crate) fn claim_against_learner(&self) -> Option<Newcomer> {
        let Membership { voters, learners, .. } = &*self.membership;
        let has_stand_in = learners.iter().any(|id| self.is_stand_in(*id));
        (has_stand_in && voters.contains(&self.id())).then(|| self.claim_seat(self.id()))
    }

    /// How many members have restarted, and have yet to answer us.
    pub(crate) fn unverified_count(&self) -> usize {
        self.detector.unverified().count()
    }

    /// Where to send discovery requests: each address, with the member that we expect there.
    pub(crate) fn discovery_targets(
        &self, has_leader: bool,
    ) -> BTreeMap<Address, Option<ReplicaID>> {
        if has_leader {
            let target = |id| Some((self.address_of_peer(id)?.clone(), Some(id)));
            return self.detector.unverified().filter_map(target).collect();
        }
        let mut targets = BTreeMap::from_iter(self.seeds.iter().map(|seed| (seed.clone(), None)));
        let members = self.locate(self.membership.members());
        for (id, address) in self.committed.members.iter().chain(&members) {
            targets.insert(address.clone(), Some(*id));
        }
        targets.remove(&self.member_meta.address);
        targets
    }

    pub(crate) fn request(&self) -> DiscoveryRequest {
        let join = self.next_id.map(|id| self.claim_seat(id));
        DiscoveryRequest { nonce: self.nonce, join, ..DiscoveryRequest::default() }
    }

    pub(crate) fn response(&self, request: &DiscoveryRequest) -> DiscoveryResponse {
        let former_ids = self.member_meta.former_ids.clone();
        DiscoveryResponse {
            nonce: request.nonce,
            former_ids,
            presence: Presence::Member(self.committed.clone()),
        }
    }

    /// Learns from the discovery response of a member of our group.
    pub(crate) fn on_response(
        &mut self, from: ReplicaID, mark: Option<HighWaterMark>, committed: &CommittedMembership,
    ) {
        if let Some(mark) = mark {
            self.detector.on_verified(from, mark);
        }
        if (committed.index, committed.term) > (self.committed.index, self.committed.term) {
            self.committed = committed.clone();
            self.committed_source = None;
            self.learn_seats(&committed.seats);
            for (id, address) in &committed.members {
                self.learn_address(*id, address);
            }
        }
    }

    /// Whether a joiner could be added as it asks. `group_id` comes from the joiner's packet.
    pub(crate) fn has_place_for(&self, joiner: &Newcomer, group_id: Option<GroupID>) -> bool {
        let members = &self.committed.members;
        self.could_admit(group_id)
            && !members.contains_key(&joiner.id)
            && !joiner.is_blocked_by(members.keys().copied(), members)
    }

    /// Whether our own settings let a joiner in without an operator. The joiner's settings must not
    /// decide that, or any copy of the program could give itself a vote.
    pub(crate) fn allows(&self, joiner: &Newcomer) -> bool {
        let members = &self.committed.members;
        let replaces =
            joiner.seat.is_some() || members.keys().any(|id| joiner.replaces(*id, members));
        match self.joining {
            Joining::Never => false,
            Joining::AsNewMember => !replaces,
            Joining::Replacing => true,
        }
    }

    /// Whether a replica whose packets carry this group ID is empty, or has our group's data.
    pub(crate) fn could_admit(&self, group_id: Option<GroupID>) -> bool {
        group_id.is_none_or(|group| group == self.member_meta.group)
    }

    /// If we are a learner that is to get a vote, returns what we have to ask the leader for.
    pub(crate) fn step_to_vote(&self, is_serving: bool) -> Option<Change> {
        if !self.membership.learners.contains(&self.member_meta.id) {
            return None;
        }
        let nomination = self.nominations().nominees.get(&self.member_meta.id);
        let step = match nomination {
            Some(_) if is_serving => Change::Promote,
            None if self.joining != Joining::Never => Change::Nominate,
            _ => return None,
        };
        let MemberMeta { id, address, former_ids, .. } = self.member_meta.clone();
        let may_replace =
            self.joining == Joining::Replacing || nomination.is_some_and(|it| it.may_replace);
        let own =
            Newcomer { id, address, former_ids, is_initialized: true, may_replace, seat: None };
        (!own.is_blocked_by(self.membership.members(), self.addresses())).then(|| step(own))
    }
}
