//! Stands between a bound replica and the network. It puts a header on each packet, only lets in
//! what [`Bound`] allows, answers inquiries, and stores the seat whenever that has changed.

use super::shared::Shared;
use crate::api::address::Address;
use crate::api::error::{End, Error};
use crate::api::store::Store;
use crate::membership::member::{Bound, Sender};
use crate::protocol::discovery::{Answer, Ask, Header, Newcomer, Presence};
use crate::protocol::entry::entry_size;
use crate::protocol::message::{Change, Envelope, Leadership, RaftMessage};
use crate::protocol::meta::{GroupID, founding_of};
use crate::protocol::packet::Packet;
use crate::protocol::stats::Vitals;
use crate::snapshot::sender::Reply;
use crate::storage::replica_storage::Home;
use crate::transport::inbox::Received;
use crate::transport::sender::{Dropped, Messenger};
use little_raft::{Body, Hint, Membership, ReplicaID, Status, Term};
use little_raft_system as system;
use little_raft_system::simulator::{Traffic, observe};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

pub(super) struct Gate<S: Store> {
    shared: Arc<Shared<S>>,
    messenger: Messenger,
    pub(super) bound: Bound,
    /// It is dropped after the messenger, so whoever gets our folder next can also have our name.
    home: Home,
    /// What our headers say about us.
    pub(super) vitals: Vitals,
    /// When we may ask our peers next.
    ask_at: Instant,
    /// The membership whose addresses we have last given to the handle.
    published: Arc<Membership>,
    /// The latest leader that an answer has named.
    reported_leadership: Option<Leadership>,
    /// Once we have ended, when we may stop.
    stop_at: Option<Instant>,
}

/// An envelope from a replica of our group.
pub(super) struct Incoming {
    pub(super) from: ReplicaID,
    pub(super) vitals: Vitals,
    pub(super) envelope: Envelope,
}

impl<S: Store> Gate<S> {
    pub(super) fn new(
        shared: Arc<Shared<S>>, messenger: Messenger, bound: Bound, home: Home,
    ) -> Gate<S> {
        Gate {
            shared,
            messenger,
            bound,
            home,
            vitals: Vitals::default(),
            ask_at: system::now(),
            published: Arc::default(),
            reported_leadership: None,
            stop_at: None,
        }
    }

    fn founding(&self) -> u64 {
        founding_of(Some(self.bound.group()))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.bound.end().is_some()
    }

    pub(super) fn leadership_after_removal(&self) -> Option<Leadership> {
        if self.bound.end() == Some(End::Removed) { self.reported_leadership } else { None }
    }

    /// Sends a message from the core.
    pub(super) fn send_message(&mut self, message: RaftMessage) {
        let founding = self.founding();
        let Gate { shared, messenger, bound, vitals, .. } = self;
        bound.on_sending(&message.body);
        let Some(address) = bound.addresses().get(&message.to_id) else { return };
        messenger.send_message(address, message, entry_size, |part| {
            observe(Traffic::Sending(&part));
            let header = bound.header(Some(part.to_id), members_in(&part), *vitals);
            pack(shared, founding, &header, Envelope::Raft(part))
        });
    }

    pub(super) fn send(&self, to: ReplicaID, envelope: Envelope) {
        if let Some(address) = self.bound.addresses().get(&to) {
            self.send_to(address, Some(to), envelope);
        }
    }

    pub(super) fn send_chunk(&self, to: ReplicaID, Reply { chunk, bytes, length }: Reply) {
        let header = self.bound.header(Some(to), BTreeSet::new(), self.vitals);
        if let Some(address) = self.bound.addresses().get(&to)
            && let Ok(packet) = pack(&self.shared, self.founding(), &header, Envelope::Chunk(chunk))
        {
            let _ = self.messenger.send_packet(address, packet.followed_by(bytes, length));
        }
    }

    /// Calls and inquiries cope with lost envelopes.
    fn send_to(&self, address: &Address, member: Option<ReplicaID>, envelope: Envelope) {
        let header = self.bound.header(member, BTreeSet::new(), self.vitals);
        if let Ok(packet) = pack(&self.shared, self.founding(), &header, envelope) {
            let _ = self.messenger.send_packet(address, packet);
        }
    }

    /// Asks who is at an address, for a caller that wants to add it.
    pub(super) fn inquire(&self, address: &Address, ask: Ask) {
        if *address == self.shared.replica.address {
            let answer = self.bound.answer(&ask);
            self.identify(address, self.founding(), self.shared.replica.id, answer);
        } else {
            self.send_to(address, None, Envelope::Ask(ask));
        }
    }

    /// Returns what the core and the calls may see of the packets that have arrived. `leadership`
    /// is what we tell those who ask.
    pub(super) fn receive(&mut self, leadership: Option<Leadership>) -> Vec<Incoming> {
        let mut admitted = Vec::new();
        let last = self.shared.log.lock().last();
        let unverified = self.bound.unverified_count();
        let replica = self.shared.replica.clone();
        let logger = &replica.logger;
        for Received { from, founding, bytes } in self.messenger.receive_packets() {
            let (header, envelope) = match Envelope::from_packet(bytes.into()) {
                Ok(content) => content,
                Err(what) => {
                    logger.warn(&format!("ignores {what} from {from}"));
                    continue;
                }
            };
            let sender = self.bound.on_header(&from, founding, &header, last);
            if sender == Sender::Rival {
                self.on_rival(&from, GroupID(founding));
            }
            match envelope {
                // An answer would tell a witness that we are the replica that it remembers.
                _ if self.bound.end() == Some(End::RolledBack) => {}
                Envelope::Ask(ask) => self.on_ask(&from, founding, ask, leadership),
                Envelope::Answer { answer, leadership } => {
                    self.on_answer(&from, founding, &header, answer, leadership);
                }
                envelope if sender == Sender::Peer => {
                    admitted.push(Incoming { from: header.from, vitals: header.vitals, envelope });
                }
                _ => {
                    logger.ignore(format_args!("a packet from {from} that is for another replica"))
                }
            }
        }
        if self.bound.unverified_count() > unverified {
            // A mark stands still until we have the answer, so we ask at once.
            self.ask_at = system::now();
        }
        if self.messenger.dissolved() == Some(self.founding()) {
            self.bound.finish(End::Dissolved);
        }
        // The core must not see a membership before its addresses are durable.
        if !self.store_seat() || self.has_ended() {
            admitted.retain(|incoming| matches!(incoming.envelope, Envelope::Changed { .. }));
        }
        admitted
    }

    fn on_rival(&mut self, from: &Address, rival: GroupID) {
        self.warn_of_rival(from);
        // If the rival has removed us, only a member that has not heard of that still calls.
        if self.bound.yields_to(rival) && !self.home.has_left(rival) {
            self.bound.finish(End::Superseded);
        }
    }

    fn warn_of_rival(&self, address: &Address) {
        self.shared.replica.logger.warn(&format!(
            "ignores {address}, which belongs to another founding of this group: stop the replicas \
             of the one that you don't want, and erase them"
        ));
    }

    fn on_ask(&self, from: &Address, founding: u64, ask: Ask, leadership: Option<Leadership>) {
        self.send_to(from, None, Envelope::Answer { answer: self.bound.answer(&ask), leadership });
        if let Some(applicant) = ask.application
            && applicant.address == *from
            && self.bound.supports(&applicant, founding)
        {
            self.change_unattended(Change::Add(applicant));
        }
    }

    fn on_answer(
        &mut self, from: &Address, founding: u64, header: &Header, answer: Answer,
        leadership: Option<Leadership>,
    ) {
        if let Presence::Bound(view) = &answer.presence {
            if GroupID(founding) == self.bound.group() {
                self.bound.on_answer(header, view);
                self.reported_leadership = self.reported_leadership.max(leadership);
            } else if answer.nonce == self.bound.ask().nonce {
                self.warn_of_rival(from);
            }
        }
        self.identify(from, founding, header.from, answer);
    }

    /// Passes an answer on to the caller that wants to add its sender, if there is one.
    fn identify(&self, address: &Address, founding: u64, id: ReplicaID, answer: Answer) {
        let newcomer = Newcomer {
            id,
            address: address.clone(),
            former_ids: answer.former_ids,
            is_bound: matches!(answer.presence, Presence::Bound(_)),
            may_replace: true,
        };
        let found = self.bound.could_admit(founding).then_some(newcomer).ok_or(Error::OtherGroup);
        self.shared
            .update_calls(|calls, wakers| calls.changes.on_found(answer.nonce, found, wakers));
    }

    /// Begins a change that no caller waits for. Whoever wants it keeps asking.
    fn change_unattended(&self, change: Change) {
        let mut calls = self.shared.calls.lock();
        if calls.admit_change().is_ok() && !calls.changes.is_waiting_for(&change) {
            let _ = calls.changes.begin(change, self.shared.config.deadline());
        }
    }

    pub(super) fn take_hints(&mut self) -> Vec<Hint> {
        let mut hints = Vec::new();
        for notice in self.messenger.take_notices() {
            let replicas = self.bound.addresses().iter().filter(|(_, it)| **it == notice.about);
            hints.extend(replicas.map(|(id, _)| notice.hint(*id)));
        }
        hints
    }

    pub(super) fn on_status(&mut self, status: &Status, applied_term: Term, now: Instant) {
        self.bound.on_status(status, applied_term, self.shared.log.lock().last());
        self.store_seat();
        if !Arc::ptr_eq(&self.published, &status.membership) {
            self.published = status.membership.clone();
            *self.shared.members.lock() = self.bound.locate(status.membership.members());
        }
        if now >= self.ask_at {
            let has_leader = status.leader.is_some() && !self.has_ended();
            for (address, member) in self.bound.whom_to_ask(has_leader) {
                self.ask_at = now + self.shared.config.heartbeat_timeout;
                self.send_to(&address, member, Envelope::Ask(self.bound.ask()));
            }
        }
        if let Some(own) = self.bound.promotion() {
            self.change_unattended(Change::Promote(own));
        }
        let has_changes = || self.shared.calls.lock().changes.has_waiting();
        let awaits_answer = || self.bound.end() == Some(End::Removed) && has_changes();
        if self.stop_at.is_some_and(|at| now >= at) && !awaits_answer() {
            self.shared.replica.halt();
        }
    }

    pub(super) fn end(&mut self, end: End) {
        self.bound.finish(end);
        self.store_seat();
    }

    /// Makes any change of the seat durable, and acts on an end. If the disk fails, it stops the
    /// replica and returns false.
    pub(super) fn store_seat(&mut self) -> bool {
        let Some(binding) = self.bound.take_change() else { return !self.shared.has_failed() };
        if let Err(error) = self.home.store(binding) {
            self.shared.fail(error);
        }
        if self.stop_at.is_none()
            && let Some(end) = self.bound.end()
        {
            self.begin_to_stop(end);
        }
        !self.shared.has_failed()
    }

    fn begin_to_stop(&mut self, end: End) {
        self.shared.end(end);
        if end == End::Dissolved {
            self.messenger.add_tombstone(self.founding());
        }
        // If we lead, our last heartbeats tell the others that the deciding entry is committed.
        self.stop_at = Some(system::now() + 2 * self.shared.config.heartbeat_timeout);
        if matches!(end, End::RolledBack | End::Superseded) {
            self.shared.replica.halt();
        }
    }
}

fn pack<S: Store>(
    shared: &Shared<S>, founding: u64, header: &Header, envelope: Envelope,
) -> Result<Packet, Dropped> {
    envelope.into_packet(founding, header).map_err(|error| {
        shared.replica.logger.warn(&format!("cannot encode a packet: {error}"));
        Dropped
    })
}

/// The members of all memberships in a message.
fn members_in(message: &RaftMessage) -> BTreeSet<ReplicaID> {
    match &message.body {
        Body::Append { entries, .. } => {
            let memberships = entries.iter().filter_map(|entry| entry.membership.as_ref());
            memberships.flat_map(|membership| membership.members()).collect()
        }
        Body::InstallSnapshot { membership, .. } => membership.members(),
        _ => BTreeSet::new(),
    }
}
