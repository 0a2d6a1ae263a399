//! A replica that belongs to a group: which packets it may act on, where its peers are, and whether
//! it has come to an [`End`].
//!
//! Nobody keeps calling a member that was removed, and it may have been off at the time. So it is
//! the replica that has to find out. Whenever it has no leader, it asks its seeds and the members
//! for their views.

use super::rollback::Witness;
use crate::api::address::Address;
use crate::api::config::{Config, Joining};
use crate::api::error::End;
use crate::protocol::discovery::{Answer, Ask, Header, Newcomer, Presence};
use crate::protocol::meta::{Addresses, Binding, GroupID, Marks, View};
use crate::protocol::stats::Vitals;
use little_raft::{Body, LogId, Membership, ReplicaID, Status, Term};
use little_raft_system as system;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

pub(crate) struct Bound {
    binding: Binding,
    /// Whether `binding` has changed since it was last taken to be stored.
    has_changed: bool,
    seeds: BTreeSet<Address>,
    joining: Joining,
    nonce: u64,
    witness: Witness,
    /// The latest view that we know, from our own log or from an answer.
    view: View,
    /// The membership from which we have built `view`, so that we need not do that each time.
    view_source: Option<Arc<Membership>>,
    /// The latest membership in our log.
    membership: Arc<Membership>,
}

/// Whom a packet comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A replica of our group that means us.
    Peer,
    /// A replica of another group with our name, which expects one of its members at our address.
    Rival,
    /// Anybody else. We only answer its questions.
    Stranger,
}

impl Bound {
    /// `binding` must be durable, along with our new incarnation.
    pub(crate) fn new(
        binding: Binding, config: &Config, seeds: BTreeSet<Address>, marks: Marks,
    ) -> Bound {
        Bound {
            view: binding.admission.clone(),
            view_source: None,
            witness: Witness::new(binding.id, binding.lineage.current(), marks),
            binding,
            has_changed: false,
            seeds,
            joining: config.joining,
            nonce: system::random(),
            membership: Arc::default(),
        }
    }

    pub(crate) fn group(&self) -> GroupID {
        self.binding.group
    }

    pub(crate) fn addresses(&self) -> &Addresses {
        &self.binding.addresses
    }

    pub(crate) fn marks(&self) -> &Marks {
        self.witness.marks()
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.binding.end
    }

    /// Returns the binding if it has to be stored.
    pub(crate) fn take_change(&mut self) -> Option<Binding> {
        take(&mut self.has_changed).then(|| self.binding.clone())
    }

    pub(crate) fn finish(&mut self, end: End) {
        if self.binding.end.is_none() {
            self.binding.end = Some(end);
            self.has_changed = true;
        }
    }

    pub(crate) fn learn_address(&mut self, id: ReplicaID, address: &Address) {
        if let Entry::Vacant(entry) = self.binding.addresses.entry(id) {
            entry.insert(address.clone());
            self.has_changed = true;
        }
    }

    /// The addresses of these replicas.
    pub(crate) fn locate(&self, ids: impl IntoIterator<Item = ReplicaID>) -> Addresses {
        ids.into_iter().filter_map(|id| Some((id, self.addresses().get(&id)?.clone()))).collect()
    }

    /// Call this before you send a message from the core.
    pub(crate) fn on_sending<T, D>(&mut self, body: &Body<T, D>) {
        if !matches!(body, Body::RequestVote { .. } | Body::Vote { .. } | Body::NewerTerm) {
            self.witness.on_replication();
        }
    }

    /// `members` are those of the memberships in the envelope.
    pub(crate) fn header(
        &self, to: Option<ReplicaID>, members: BTreeSet<ReplicaID>, vitals: Vitals,
    ) -> Header {
        let marks = self.marks().clone();
        Header { from: self.binding.id, to, marks, addresses: self.locate(members), vitals }
    }

    /// Call this for each packet, before you act on it. `last` is the end of our log.
    pub(crate) fn on_header(
        &mut self, from: &Address, founding: u64, header: &Header, last: LogId,
    ) -> Sender {
        if GroupID(founding) != self.binding.group {
            return if header.to.is_some() { Sender::Rival } else { Sender::Stranger };
        }
        let own = header.marks.get(&self.binding.id);
        if own.is_some_and(|mark| !self.binding.lineage.covers(*mark, last.index)) {
            self.finish(End::RolledBack);
        }
        self.witness.on_marks(&header.marks);
        if header.to != Some(self.binding.id) {
            return Sender::Stranger;
        }
        self.learn_address(header.from, from);
        for (id, address) in &header.addresses {
            self.learn_address(*id, address);
        }
        Sender::Peer
    }

    /// Nobody could stop a lone founder from founding a second group after its disk was wiped, so
    /// it yields to an older one. With several founders, that is more likely to be left over.
    pub(crate) fn yields_to(&self, rival: GroupID) -> bool {
        self.binding.is_lone_founder && rival < self.binding.group
    }

    /// Call this when our log is durable up to `last`, and applied up to an entry of `applied_term`.
    pub(crate) fn on_status(&mut self, status: &Status, applied_term: Term, last: LogId) {
        self.witness.on_status(status);
        self.membership.clone_from(&status.membership);
        if !status.is_changing && status.commit >= self.view.index {
            self.view.index = status.commit;
            self.view.term = applied_term;
            if !self.view_source.as_ref().is_some_and(|it| Arc::ptr_eq(it, &status.membership)) {
                self.view.members = self.locate(status.membership.members());
                self.view_source = Some(status.membership.clone());
            }
        }
        // `view` is never older than our admission. If our log goes beyond it, we may have been
        // added again, so we wait for a newer one.
        let is_conclusive = LogId { term: self.view.term, index: self.view.index } >= last;
        if is_conclusive && !self.view.members.contains_key(&self.binding.id) {
            self.finish(End::Removed);
        }
    }

    /// How many members have restarted, and have yet to answer us.
    pub(crate) fn unverified_count(&self) -> usize {
        self.witness.unverified().count()
    }

    /// Each address, with the member that we expect there.
    pub(crate) fn whom_to_ask(&self, has_leader: bool) -> BTreeMap<Address, Option<ReplicaID>> {
        if has_leader {
            let restarted = self.locate(self.witness.unverified());
            return restarted.into_iter().map(|(id, address)| (address, Some(id))).collect();
        }
        let mut targets = BTreeMap::from_iter(self.seeds.iter().map(|seed| (seed.clone(), None)));
        let members = self.locate(self.membership.members());
        for (id, address) in self.view.members.iter().chain(&members) {
            targets.insert(address.clone(), Some(*id));
        }
        targets.remove(&self.binding.address);
        targets
    }

    pub(crate) fn ask(&self) -> Ask {
        Ask { nonce: self.nonce, ..Ask::default() }
    }

    pub(crate) fn answer(&self, ask: &Ask) -> Answer {
        let former_ids = self.binding.former_ids.clone();
        Answer { nonce: ask.nonce, former_ids, presence: Presence::Bound(self.view.clone()) }
    }

    /// Call this with each answer from a bound replica of our group.
    pub(crate) fn on_answer(&mut self, header: &Header, view: &View) {
        if let Some(mark) = header.marks.get(&header.from) {
            self.witness.on_verified(header.from, *mark);
        }
        if (view.index, view.term) > (self.view.index, self.view.term) {
            self.view = view.clone();
            self.view_source = None;
            for (id, address) in &view.members {
                self.learn_address(*id, address);
            }
        }
    }

    /// Whether we should ask the leader to add an applicant. `founding` is that of its packet.
    pub(crate) fn supports(&self, applicant: &Newcomer, founding: u64) -> bool {
        let members = &self.view.members;
        self.could_admit(founding)
            && !members.contains_key(&applicant.id)
            && !applicant.is_blocked_by(members.keys().copied(), members)
    }

    /// Whether a replica whose packets have this founding is blank, or has our group's data.
    pub(crate) fn could_admit(&self, founding: u64) -> bool {
        founding == 0 || GroupID(founding) == self.binding.group
    }

    /// If we are a learner that wants a vote, returns whom the leader has to promote.
    pub(crate) fn promotion(&self) -> Option<Newcomer> {
        if self.joining == Joining::Never || !self.membership.learners.contains(&self.binding.id) {
            return None;
        }
        let Binding { id, address, former_ids, .. } = self.binding.clone();
        let may_replace = self.joining == Joining::Replacing;
        let own = Newcomer { id, address, former_ids, is_bound: true, may_replace };
        (!own.is_blocked_by(self.membership.members(), self.addresses())).then_some(own)
    }
}
