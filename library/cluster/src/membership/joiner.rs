//! A replica that is not a member yet. It keeps asking its seeds who is there, until one of two
//! things happens:
//!
//! * **An answer has a view with our ID,** because we are a founder or were added. We bind to that
//!   group.
//! * **All founders are blank, and make the same offer,** or consent to it. Of those that make it,
//!   the one with the lowest address then draws the group's ID, and stores its initial state. The
//!   others find their IDs in its answers, and get that state as followers.
//!
//! Founding has to be unanimous. If a majority were enough, two wiped disks would start a second
//! group while the third one has the data. An offer is never stored, so a founder with the wrong
//! list or state only has to be restarted with the right one.

use crate::api::address::Address;
use crate::api::config::{Config, Consent, Joining};
use crate::api::error::Waiting;
use crate::protocol::discovery::{Answer, Ask, Header, Newcomer, Offer, Presence};
use crate::protocol::meta::{Addresses, Binding, GroupID, Marks, View};
use crate::protocol::stats::Vitals;
use little_raft::ReplicaID;
use little_raft_system as system;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

pub(crate) struct Applicant {
    own: Newcomer,
    /// If we have moved here with our data, who we were before.
    previous: Option<Binding>,
    seeds: BTreeSet<Address>,
    /// Set if our configuration asks us to found the group.
    offer: Option<Offer>,
    is_restore: bool,
    consent: Consent,
    /// Whether our host remembers that we had data.
    is_lost: bool,
    wants_to_join: bool,
    nonce: u64,
    /// An existing group, or a founder with another list, gets until then to reach us.
    listens_until: Instant,
    /// How long we rely on the answer of another applicant.
    answer_lifetime: Duration,
    heard: BTreeMap<Address, Heard>,
    /// The groups of our name that we have heard of, each with the address of a member. We keep one
    /// even if all its members turn blank, because that is just what a rollout looks like that
    /// mounts the wrong volumes.
    existing: BTreeMap<GroupID, Address>,
    /// How the offer of somebody who counts us as a founder differed from ours, and when.
    dissent: Option<(Waiting, Instant)>,
}

/// The latest that we know about an address.
enum Heard {
    Applicant { id: ReplicaID, offer: Option<Offer>, at: Instant },
    Consenting { id: ReplicaID, at: Instant },
    Bound { group: GroupID, view: View },
}

pub(crate) enum Decision {
    Wait(Waiting),
    Bind(Binding),
    /// Bind, once the log holds the initial state.
    Found(Binding),
}

impl Applicant {
    /// `offer` is set if we are blank, and `config` makes us a founder.
    pub(crate) fn new(
        id: ReplicaID, address: Address, previous: Option<Binding>, config: &Config,
        seeds: BTreeSet<Address>, offer: Option<Offer>, is_lost: bool,
    ) -> Applicant {
        let mut former_ids = Vec::new();
        if let Some(previous) = &previous {
            former_ids.extend(previous.former_ids.iter().chain([&previous.id]));
        }
        let may_replace = config.joining == Joining::Replacing;
        let (shortest, longest) = config.election_timeout_range;
        let is_restore = offer.as_ref().is_some_and(|offer| offer.is_restore);
        let consent = if previous.is_none() { config.consent } else { Consent::Never };
        Applicant {
            own: Newcomer { id, address, former_ids, is_bound: false, may_replace },
            previous,
            seeds,
            is_restore,
            consent,
            offer,
            is_lost,
            // Joining some group would silently drop the backup.
            wants_to_join: config.joining != Joining::Never && !is_restore,
            nonce: system::random(),
            listens_until: system::now() + shortest,
            answer_lifetime: longest,
            heard: BTreeMap::new(),
            existing: BTreeMap::new(),
            dissent: None,
        }
    }

    pub(crate) fn header(&self) -> Header {
        let vitals = Vitals::default();
        Header {
            from: self.own.id,
            to: None,
            marks: Marks::new(),
            addresses: Addresses::new(),
            vitals,
        }
    }

    /// Our seeds, and whoever has reached out to us. A copy never calls the members in its log,
    /// because they may be those of production, while it was meant for staging.
    pub(crate) fn whom_to_ask(&self) -> BTreeSet<&Address> {
        let known = self.seeds.iter().chain(self.heard.keys()).chain(self.existing.values());
        known.filter(|address| **address != self.own.address).collect()
    }

    pub(crate) fn existing(&self) -> impl Iterator<Item = GroupID> {
        self.existing.keys().copied()
    }

    pub(crate) fn on_dissolved(&mut self, dissolved: GroupID) {
        self.existing.remove(&dissolved);
        self.heard.retain(|_, it| !matches!(it, Heard::Bound { group, .. } if *group == dissolved));
    }

    pub(crate) fn ask(&self) -> Ask {
        let application = self.wants_to_join.then(|| self.own.clone());
        Ask { nonce: self.nonce, application, offer: self.offer.clone() }
    }

    pub(crate) fn on_ask(&mut self, from: &Address, ask: &Ask, now: Instant) -> Answer {
        let other = ask.offer.as_ref().filter(|offer| offer.founders.contains(&self.own.address));
        // The offers of our own founders are in their answers.
        if let Some((own, other)) = self.offer.as_ref().zip(other)
            && !own.founders.contains(from)
            && let Err(difference) = compare(own, other, from.to_string())
        {
            self.dissent = Some((difference, now));
        }
        let presence = if other.is_some_and(|other| self.consents_to(other)) {
            Presence::Consenting
        } else {
            let offer = if self.objection(now).is_none() { self.offer.clone() } else { None };
            Presence::Applicant { offer }
        };
        Answer { nonce: ask.nonce, former_ids: self.own.former_ids.clone(), presence }
    }

    fn consents_to(&self, other: &Offer) -> bool {
        if other.is_restore {
            return self.consent != Consent::Never && !self.is_restore;
        }
        self.consent == Consent::ToAny && self.offer.is_none() && !self.is_lost
    }

    /// Call this for each packet.
    pub(crate) fn on_header(&mut self, from: &Address, founding: u64, header: &Header) {
        let Some(expected) = header.to else { return };
        // Whoever restores a backup knows that there was an earlier group.
        if !self.is_restore || expected == self.own.id {
            self.existing.insert(GroupID(founding), from.clone());
        }
    }

    pub(crate) fn on_answer(
        &mut self, from: Address, founding: u64, header: &Header, answer: Answer, now: Instant,
    ) {
        if answer.nonce != self.nonce {
            return;
        }
        let heard = match answer.presence {
            Presence::Applicant { offer } => Heard::Applicant { id: header.from, offer, at: now },
            Presence::Consenting => Heard::Consenting { id: header.from, at: now },
            Presence::Bound(view) => Heard::Bound { group: GroupID(founding), view },
        };
        if let Heard::Bound { group, .. } = &heard {
            self.existing.insert(*group, from.clone());
        }
        self.heard.insert(from, heard);
    }

    pub(crate) fn decide(&self, now: Instant) -> Decision {
        if let Some((_, group, view)) =
            self.views().find(|(_, _, view)| view.members.contains_key(&self.own.id))
        {
            return Decision::Bind(self.bind(group, view.clone()));
        }
        let newest = self.views().max_by_key(|(_, _, view)| view.index);
        if let Some((address, _, view)) = newest {
            return Decision::Wait(self.reason_outside(address, view));
        }
        if let Some(previous) = &self.previous {
            return Decision::Wait(Waiting::Moved { from: previous.address.to_string() });
        }
        let Some(offer) = &self.offer else { return Decision::Wait(self.reason_without_offer()) };
        match self.collect_founders(offer, now) {
            Ok(founders) => {
                let is_lone_founder = founders.len() == 1 && !self.is_restore;
                let binding = self.bind(GroupID::draw(), View::of_founders(founders));
                Decision::Found(Binding { is_lone_founder, ..binding })
            }
            Err(reason) => Decision::Wait(reason),
        }
    }

    /// The views of the groups to which we could bind, each with the address that it came from.
    fn views(&self) -> impl Iterator<Item = (&Address, GroupID, &View)> {
        self.heard.iter().filter_map(|(address, heard)| {
            let Heard::Bound { group, view } = heard else { return None };
            let fits_our_log = self.previous.as_ref().is_none_or(|own| own.group == *group);
            fits_our_log.then_some((address, *group, view))
        })
    }

    fn bind(&self, group: GroupID, view: View) -> Binding {
        let mut binding = Binding::new(group, self.own.id, self.own.address.clone(), view);
        binding.former_ids = self.own.former_ids.clone();
        if let Some(previous) = &self.previous {
            binding.addresses.extend(previous.addresses.clone());
        }
        binding
    }

    /// Why we wait, if the group exists and has not added us.
    fn reason_outside(&self, member: &Address, view: &View) -> Waiting {
        let ids = || view.members.keys().copied();
        if self.wants_to_join && !self.own.is_blocked_by(ids(), &view.members) {
            Waiting::Joining
        } else if let Some(previous) = &self.previous {
            Waiting::Moved { from: previous.address.to_string() }
        } else if ids().any(|id| self.own.replaces(id, &view.members)) {
            Waiting::Wiped
        } else if self.is_restore {
            Waiting::NoOffer { addresses: vec![member.to_string()] }
        } else {
            Waiting::NotAdded { member: member.to_string() }
        }
    }

    fn reason_without_offer(&self) -> Waiting {
        let silent = self
            .whom_to_ask()
            .into_iter()
            .filter(|address| !matches!(self.heard.get(address), Some(Heard::Applicant { .. })));
        let addresses = Vec::from_iter(silent.map(Address::to_string));
        if addresses.is_empty() { Waiting::NoGroup } else { Waiting::NoAnswer { addresses } }
    }

    /// Why we must not found the group yet, whatever the other founders say.
    fn objection(&self, now: Instant) -> Option<Waiting> {
        if self.is_lost && !self.is_restore {
            return Some(Waiting::Lost);
        }
        if !self.is_restore
            && let Some(member) = self.existing.values().next()
        {
            return Some(Waiting::EarlierGroup { member: member.to_string() });
        }
        (now < self.listens_until).then_some(Waiting::Founding)
    }

    /// Returns all founders, if they agree and it is up to us to go ahead.
    fn collect_founders(&self, own: &Offer, now: Instant) -> Result<Addresses, Waiting> {
        if let Some(objection) = self.objection(now) {
            return Err(objection);
        }
        if let Some((difference, at)) = &self.dissent
            && now - *at < self.answer_lifetime
        {
            return Err(difference.clone());
        }
        let mut founders = Addresses::from([(self.own.id, self.own.address.clone())]);
        let mut silent = Vec::new();
        let mut unwilling = Vec::new();
        let mut is_first = true;
        for address in own.founders.iter().filter(|address| **address != self.own.address) {
            let name = address.to_string();
            match self.heard.get(address) {
                Some(Heard::Applicant { id, offer, at }) if now - *at < self.answer_lifetime => {
                    let Some(offer) = offer else {
                        unwilling.push(name);
                        continue;
                    };
                    compare(own, offer, name)?;
                    founders.insert(*id, address.clone());
                    is_first &= self.own.address < *address;
                }
                Some(Heard::Consenting { id, at }) if now - *at < self.answer_lifetime => {
                    founders.insert(*id, address.clone());
                }
                _ => silent.push(name),
            }
        }
        if !silent.is_empty() {
            Err(Waiting::NoAnswer { addresses: silent })
        } else if !unwilling.is_empty() {
            Err(Waiting::NoOffer { addresses: unwilling })
        } else if !is_first {
            Err(Waiting::Founding)
        } else {
            Ok(founders)
        }
    }
}

/// Names the difference between our offer and that of the founder at `address`.
fn compare(own: &Offer, other: &Offer, address: String) -> Result<(), Waiting> {
    if other.founders != own.founders {
        let founders = other.founders.iter().map(Address::to_string).collect();
        return Err(Waiting::OtherFounders { address, founders });
    }
    if other.digest != own.digest {
        return Err(Waiting::OtherState { address });
    }
    Ok(())
}
