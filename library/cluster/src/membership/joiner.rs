//! A replica that is not a member yet. It keeps sending discovery requests to its seeds, until one
//! of two things happens:
//!
//! * **A response has a committed membership with our ID,** because we are an initial member or
//!   were added. We join that group.
//! * **All initial members are empty, and have the same plan to bootstrap,** or consent to it. They
//!   must also have the same token. Of the members that have the plan, the one with the lowest
//!   address then generates the group's ID, and stores its initial state. The others find their IDs
//!   in its responses, and get that state as followers.
//!
//! A bootstrap has to be unanimous. If a majority were enough, two wiped disks would start a second
//! group while the third one has the data. A plan is never stored, so a replica with the wrong
//! list or state only has to be restarted with the right one.
//!
//! A host may have hundreds of joiners, so they don't poll quickly. They ask all their seeds once
//! each heartbeat interval, and in between only ask those who are likely to have news.

use crate::api::address::Address;
use crate::api::config::{Config, Consent, Joining};
use crate::api::error::NotMemberReason;
use crate::protocol::check::CheckMeta;
use crate::protocol::discovery::{BootstrapPlan, DiscoveryRequest, DiscoveryResponse, Header};
use crate::protocol::discovery::{Newcomer, Presence, Token};
use crate::protocol::message::PeerMessage;
use crate::protocol::meta::{Addresses, CommittedMembership, GroupID, MemberMeta};
use little_raft::ReplicaID;
use little_raft_system as system;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::{Duration, Instant};

pub(crate) struct Joiner {
    own: Newcomer,
    /// If we have moved here with our data, who we were before.
    previous: Option<MemberMeta>,
    seeds: BTreeSet<Address>,
    /// Set if our configuration or a call asks us to bootstrap the group.
    plan: Option<BootstrapPlan>,
    is_restore: bool,
    token: Token,
    consent: Consent,
    /// Whether our host remembers that we had data.
    is_lost: bool,
    wants_to_join: bool,
    nonce: u64,
    poll_interval: Duration,
    next_poll_at: Instant,
    /// Whom we ask before the next poll.
    to_ask: BTreeSet<Address>,
    /// We don't bootstrap before this time, so that an existing group, or a replica with another
    /// list of initial members, can reach us first.
    listens_until: Instant,
    /// How long we rely on the response of another joiner.
    response_lifetime: Duration,
    heard: BTreeMap<Address, Heard>,
    /// The members that have asked for another replica at our address, and when they last asked. A
    /// member without a leader keeps sending discovery requests to all members in its log. Its
    /// response may not list those members, because after a restart it does not know which
    /// membership is committed.
    asked_for_another: BTreeMap<Address, Instant>,
    /// The groups of our name that we have heard of, each with the address of a member. We remember
    /// a group even if all its members come back empty, because that is exactly what happens when a
    /// rollout mounts the wrong volumes.
    existing: BTreeMap<GroupID, Address>,
    /// The exception to `existing`: the groups that our host has left, and that have not shown us a
    /// leader, so that we may forget them. Each comes with the time at which we last heard from
    /// that group.
    presumed_deleted: BTreeMap<GroupID, Instant>,
    /// How the plan of a replica that lists us as an initial member differed from ours, and when.
    dissent: Option<(NotMemberReason, Instant)>,
    /// Whether another initial member may bootstrap the group on the strength of our plan.
    has_backed_another: bool,
}

/// The latest that we know about an address.
enum Heard {
    Joiner { id: ReplicaID, plan: Option<BootstrapPlan>, at: Instant },
    Consenting { id: ReplicaID, at: Instant },
    OtherToken { at: Instant },
    Member { group: GroupID, committed: CommittedMembership },
}

pub(crate) enum Decision {
    Wait(NotMemberReason),
    Join(MemberMeta),
    /// Become a member of a new group, once the log holds the initial state.
    Bootstrap(MemberMeta),
}

impl Joiner {
    /// `plan` is set if we are empty, and `config` or a call asks us to bootstrap.
    pub(crate) fn new(
        id: ReplicaID, address: Address, previous: Option<MemberMeta>, config: &Config,
        seeds: BTreeSet<Address>, plan: Option<BootstrapPlan>, is_lost: bool,
    ) -> Joiner {
        let mut former_ids = Vec::new();
        if let Some(previous) = &previous {
            former_ids.extend(previous.former_ids.iter().chain([&previous.id]));
        }
        let may_replace = config.joining == Joining::Replacing;
        let is_restore = plan.as_ref().is_some_and(|plan| plan.is_restore);
        let consent = if previous.is_none() { config.consent } else { Consent::Never };
        Joiner {
            own: Newcomer {
                id,
                address,
                former_ids,
                is_initialized: false,
                may_replace,
                seat: None,
            },
            previous,
            seeds,
            is_restore,
            token: config.token(),
            consent,
            plan,
            is_lost,
            // Joining some group would silently drop the backup.
            wants_to_join: config.joining != Joining::Never && !is_restore,
            nonce: system::random(),
            poll_interval: config.heartbeat_interval,
            next_poll_at: system::now(),
            to_ask: BTreeSet::new(),
            listens_until: system::now() + config.listening_time(),
            response_lifetime: config.longest_election_timeout(),
            heard: BTreeMap::new(),
            asked_for_another: BTreeMap::new(),
            existing: BTreeMap::new(),
            presumed_deleted: BTreeMap::new(),
            dissent: None,
            has_backed_another: false,
        }
    }

    /// Takes over again from the joiner of a call that has failed. We have heard nothing meanwhile,
    /// so we listen again before we act on a plan of our own.
    pub(crate) fn resume_after(&mut self, mut other: Joiner, listens_until: Instant) {
        self.existing.extend(other.existing);
        other.presumed_deleted.retain(|group, _| self.presumed_deleted.contains_key(group));
        self.presumed_deleted = other.presumed_deleted;
        self.listens_until = listens_until;
    }

    pub(crate) fn has_backed_another(&self) -> bool {
        self.has_backed_another
    }

    pub(crate) fn header(&self) -> Header {
        Header { from: self.own.id, ..Header::default() }
    }

    /// Our seeds, and whoever has reached out to us. A copied directory never calls the members in
    /// its log, because the copy may be meant for staging, while those members are in production.
    fn discovery_targets(&self) -> BTreeSet<&Address> {
        let known = self.seeds.iter().chain(self.heard.keys()).chain(self.existing.values());
        known.filter(|address| **address != self.own.address).collect()
    }

    /// Returns the addresses that should get a discovery request now.
    pub(crate) fn take_due_targets(&mut self, now: Instant) -> BTreeSet<Address> {
        if now >= self.next_poll_at {
            self.to_ask = self.discovery_targets().into_iter().cloned().collect();
            self.next_poll_at = now + self.poll_interval;
            if now < self.listens_until {
                self.next_poll_at = self.next_poll_at.min(self.listens_until);
            }
        }
        take(&mut self.to_ask)
    }

    pub(crate) fn next_poll_at(&self) -> Instant {
        self.next_poll_at
    }

    /// The network may have dropped what we sent before it had this connection.
    pub(crate) fn on_connected(&mut self, address: Address) {
        if self.discovery_targets().contains(&address) {
            self.to_ask.insert(address);
        }
    }

    /// Presumes that `groups`, which our host has left, have been deleted.
    pub(crate) fn presume_deleted(&mut self, groups: BTreeSet<GroupID>, now: Instant) {
        self.presumed_deleted.extend(groups.into_iter().map(|group| (group, now)));
    }

    /// Forgets the groups that we presume deleted, once they have fallen silent. While we still
    /// hear from such a group, it may just be electing a leader, so we must not bootstrap beside
    /// it.
    pub(crate) fn forget_deleted_groups(&mut self, now: Instant) {
        let is_gone = |group: &GroupID| {
            self.presumed_deleted.get(group).is_some_and(|at| now - *at >= self.response_lifetime)
        };
        self.existing.retain(|group, _| !is_gone(group));
        self.heard.retain(|_, it| !matches!(it, Heard::Member { group, .. } if is_gone(group)));
    }

    pub(crate) fn request(&self) -> DiscoveryRequest {
        let join = self.wants_to_join.then(|| self.own.clone());
        DiscoveryRequest { nonce: self.nonce, join, plan: self.plan.clone(), token: self.token }
    }

    pub(crate) fn on_request(
        &mut self, from: &Address, request: &DiscoveryRequest, now: Instant,
    ) -> DiscoveryResponse {
        let is_for_us = |plan: &&BootstrapPlan| {
            request.token == self.token && plan.initial_members.contains(&self.own.address)
        };
        let other = request.plan.as_ref().filter(is_for_us);
        // For the initial members that we list ourselves, we compare the plans in their responses.
        if let Some((own, other)) = self.plan.as_ref().zip(other)
            && !own.initial_members.contains(from)
            && let Err(difference) = compare(own, other, from.to_string())
        {
            self.dissent = Some((difference, now));
        }
        let presence = if other.is_some_and(|other| self.consents_to(other)) {
            Presence::Consenting
        } else {
            // Only show our bootstrap plan to a sender with the same cluster token. We have to
            // check that here, because a sender on release 0.4 does not compare tokens.
            let is_willing = request.token == self.token && self.objection(now).is_none();
            let plan = if is_willing { self.plan.clone() } else { None };
            if let Some((own, other)) = plan.as_ref().zip(other) {
                let is_same = compare(own, other, from.to_string()).is_ok();
                self.has_backed_another |= is_same && *from < self.own.address;
                // The sender may have just finished listening. Only the lower address asks back, or
                // two joiners would never stop.
                if is_same && self.own.address < *from {
                    self.to_ask.insert(from.clone());
                }
            }
            Presence::Joiner { plan }
        };
        DiscoveryResponse {
            nonce: request.nonce,
            former_ids: self.own.former_ids.clone(),
            presence,
        }
    }

    fn consents_to(&self, other: &BootstrapPlan) -> bool {
        if other.is_restore {
            return self.consent != Consent::Never && !self.is_restore;
        }
        self.consent == Consent::ToAny && self.plan.is_none() && !self.is_lost
    }

    pub(crate) fn on_packet(
        &mut self, from: &Address, group_id: Option<GroupID>, header: &Header,
        message: &PeerMessage, now: Instant,
    ) {
        let Some(group) = group_id else { return };
        if message.shows_leader() {
            self.presumed_deleted.remove(&group);
        } else if let Some(heard_at) = self.presumed_deleted.get_mut(&group) {
            *heard_at = now;
        }
        let Some(expected) = header.to else { return };
        // Whoever restores a backup knows that there was an earlier group.
        if !self.is_restore || expected == self.own.id {
            self.existing.insert(group, from.clone());
        }
        // The group has just been bootstrapped with us, or is adding us.
        if expected == self.own.id {
            self.to_ask.insert(from.clone());
        } else if matches!(message, PeerMessage::DiscoveryRequest(_)) {
            self.asked_for_another.insert(from.clone(), now);
        }
    }

    pub(crate) fn on_response(
        &mut self, from: Address, group_id: Option<GroupID>, header: &Header,
        response: DiscoveryResponse, token: Token, now: Instant,
    ) {
        if response.nonce != self.nonce {
            return;
        }
        let heard = match response.presence {
            Presence::Joiner { .. } | Presence::Consenting if token != self.token => {
                Heard::OtherToken { at: now }
            }
            Presence::Joiner { plan } => Heard::Joiner { id: header.from, plan, at: now },
            Presence::Consenting => Heard::Consenting { id: header.from, at: now },
            Presence::Member(committed) => {
                let Some(group) = group_id else { return };
                self.existing.insert(group, from.clone());
                Heard::Member { group, committed }
            }
        };
        self.heard.insert(from, heard);
    }

    pub(crate) fn decide(&self, now: Instant) -> Decision {
        if let Some((_, group, committed)) = self
            .memberships()
            .find(|(_, _, committed)| committed.members.contains_key(&self.own.id))
        {
            return Decision::Join(self.meta_for(group, committed.clone()));
        }
        let newest = self.memberships().max_by_key(|(_, _, committed)| committed.index);
        if let Some((address, _, committed)) = newest {
            return Decision::Wait(self.reason_outside(address, committed, now));
        }
        if let Some(previous) = &self.previous {
            return Decision::Wait(NotMemberReason::Moved { from: previous.address.to_string() });
        }
        let Some(plan) = &self.plan else { return Decision::Wait(self.reason_without_plan()) };
        match self.collect_initial_members(plan, now) {
            Ok(initial_members) => {
                let bootstrapped_alone = initial_members.len() == 1 && !self.is_restore;
                let member_meta = self.meta_for(
                    GroupID::generate(self.is_restore),
                    CommittedMembership::initial(initial_members),
                );
                Decision::Bootstrap(MemberMeta { bootstrapped_alone, ..member_meta })
            }
            Err(reason) => Decision::Wait(reason),
        }
    }

    /// The committed memberships of the groups that we could join, each with the address that it
    /// came from.
    fn memberships(&self) -> impl Iterator<Item = (&Address, GroupID, &CommittedMembership)> {
        self.heard.iter().filter_map(|(address, heard)| {
            let Heard::Member { group, committed } = heard else { return None };
            let fits_our_log = self.previous.as_ref().is_none_or(|own| own.group == *group);
            fits_our_log.then_some((address, *group, committed))
        })
    }

    fn meta_for(&self, group: GroupID, committed: CommittedMembership) -> MemberMeta {
        let mut member_meta =
            MemberMeta::new(group, self.own.id, self.own.address.clone(), committed);
        member_meta.former_ids = self.own.former_ids.clone();
        if let Some(previous) = &self.previous {
            member_meta.addresses.extend(previous.addresses.clone());
            member_meta.nominations = previous.nominations.clone();
            // Our data may have been copied from a member that is still running.
            member_meta.check = CheckMeta { is_copy: true, ..previous.check };
        }
        member_meta
    }

    /// Why we wait, if the group exists and has not added us.
    fn reason_outside(
        &self, member: &Address, committed: &CommittedMembership, now: Instant,
    ) -> NotMemberReason {
        let ids = || committed.members.keys().copied();
        let asked_at = self.asked_for_another.get(member);
        let expects_another = asked_at.is_some_and(|at| now - *at < self.response_lifetime);
        if self.wants_to_join && !self.own.is_blocked_by(ids(), &committed.members) {
            NotMemberReason::Joining
        } else if let Some(previous) = &self.previous {
            NotMemberReason::Moved { from: previous.address.to_string() }
        } else if expects_another || ids().any(|id| self.own.replaces(id, &committed.members)) {
            NotMemberReason::Wiped
        } else if self.is_restore {
            NotMemberReason::Unwilling { addresses: vec![member.to_string()] }
        } else {
            NotMemberReason::NotAdded { member: member.to_string() }
        }
    }

    fn reason_without_plan(&self) -> NotMemberReason {
        let silent = self.discovery_targets().into_iter().filter(|address| {
            !matches!(
                self.heard.get(address),
                Some(Heard::Joiner { .. } | Heard::OtherToken { .. })
            )
        });
        let addresses = Vec::from_iter(silent.map(Address::to_string));
        if addresses.is_empty() {
            NotMemberReason::NoGroup
        } else {
            NotMemberReason::NoAnswer { addresses }
        }
    }

    /// Why we must not bootstrap the group yet, whatever the other initial members say.
    fn objection(&self, now: Instant) -> Option<NotMemberReason> {
        if self.is_lost && !self.is_restore {
            return Some(NotMemberReason::Lost);
        }
        if !self.is_restore
            && let Some(member) = self.existing.values().next()
        {
            return Some(NotMemberReason::EarlierGroup { member: member.to_string() });
        }
        (now < self.listens_until).then_some(NotMemberReason::Bootstrapping)
    }

    /// Returns all initial members, if they agree and it is up to us to go ahead.
    fn collect_initial_members(
        &self, own: &BootstrapPlan, now: Instant,
    ) -> Result<Addresses, NotMemberReason> {
        if let Some(objection) = self.objection(now) {
            return Err(objection);
        }
        if let Some((difference, at)) = &self.dissent
            && now - *at < self.response_lifetime
        {
            return Err(difference.clone());
        }
        let mut initial_members = Addresses::from([(self.own.id, self.own.address.clone())]);
        let mut silent = Vec::new();
        let mut unwilling = Vec::new();
        let mut is_first = true;
        for address in own.initial_members.iter().filter(|address| **address != self.own.address) {
            let name = address.to_string();
            match self.heard.get(address) {
                Some(Heard::Joiner { id, plan, at }) if now - *at < self.response_lifetime => {
                    let Some(plan) = plan else {
                        unwilling.push(name);
                        continue;
                    };
                    compare(own, plan, name)?;
                    initial_members.insert(*id, address.clone());
                    is_first &= self.own.address < *address;
                }
                Some(Heard::Consenting { id, at }) if now - *at < self.response_lifetime => {
                    initial_members.insert(*id, address.clone());
                }
                Some(Heard::OtherToken { at }) if now - *at < self.response_lifetime => {
                    return Err(NotMemberReason::OtherToken { address: name });
                }
                _ => silent.push(name),
            }
        }
        if !silent.is_empty() {
            Err(NotMemberReason::NoAnswer { addresses: silent })
        } else if !unwilling.is_empty() {
            Err(NotMemberReason::Unwilling { addresses: unwilling })
        } else if !is_first {
            Err(NotMemberReason::Bootstrapping)
        } else {
            Ok(initial_members)
        }
    }
}

/// Names the difference between our plan and that of the replica at `address`.
fn compare(
    own: &BootstrapPlan, other: &BootstrapPlan, address: String,
) -> Result<(), NotMemberReason> {
    if other.initial_members != own.initial_members {
        let initial_members = other.initial_members.iter().map(Address::to_string).collect();
        return Err(NotMemberReason::OtherInitialMembers { address, initial_members });
    }
    if other.digest != own.digest {
        return Err(NotMemberReason::OtherState { address });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joiner(id: ReplicaID) -> Joiner {
        let config = Config::for_tests(2).for_many_groups();
        let seeds = config.check().expect("valid settings");
        let plan = BootstrapPlan { initial_members: seeds.clone(), digest: 0, is_restore: false };
        Joiner::new(id, Address::of(id), None, &config, seeds, Some(plan), false)
    }

    /// Delivers a request and its response, if one is due, and returns whether it was.
    fn ask(from: &mut Joiner, to: &mut Joiner, now: Instant) -> bool {
        let is_due = from.take_due_targets(now).contains(&to.own.address);
        if is_due {
            let response = to.on_request(&from.own.address, &from.request(), now);
            from.on_response(to.own.address.clone(), None, &to.header(), response, to.token, now);
        }
        is_due
    }

    #[test]
    fn a_bootstrap_waits_for_no_further_poll_once_the_last_joiner_has_listened() {
        let moment = Duration::from_millis(1);
        let mut first = joiner(1);
        let mut last = joiner(2);
        let earlier = first.listens_until;
        let now = earlier + moment;
        last.listens_until = now;
        assert!(ask(&mut last, &mut first, earlier) && ask(&mut first, &mut last, earlier));
        assert!(matches!(first.decide(earlier), Decision::Wait(_)));

        assert!(ask(&mut last, &mut first, now) && ask(&mut first, &mut last, now));
        assert!(matches!(first.decide(now), Decision::Bootstrap(_)));
        assert!(!ask(&mut last, &mut first, now), "they keep asking each other");

        let header = Header { to: Some(2), ..first.header() };
        let message = PeerMessage::DiscoveryRequest(first.request());
        last.on_packet(&first.own.address, Some(GroupID(1)), &header, &message, now);
        assert!(ask(&mut last, &mut first, now));
    }

    #[test]
    fn a_joiner_reports_missing_data_while_a_member_asks_for_another_replica_at_its_address() {
        let mut empty = joiner(2);
        empty.wants_to_join = false;
        let now = empty.listens_until;
        let member = Address::of(1);
        let group = Some(GroupID(1));
        // The member has restarted, and only knows the membership in which it was alone.
        let committed = CommittedMembership::initial([(1, member.clone())].into());
        let presence = Presence::Member(committed);
        let response = DiscoveryResponse { nonce: empty.nonce, former_ids: Vec::new(), presence };
        empty.on_response(member.clone(), group, &Header::default(), response, 0, now);

        let header = Header { from: 1, to: Some(7), ..Header::default() };
        let request = PeerMessage::DiscoveryRequest(DiscoveryRequest::default());
        empty.on_packet(&member, group, &header, &request, now);
        assert!(matches!(empty.decide(now), Decision::Wait(NotMemberReason::Wiped)));

        let later = empty.decide(now + empty.response_lifetime);
        assert!(matches!(later, Decision::Wait(NotMemberReason::NotAdded { .. })));
    }
}
