//! The endpoint's methods that send the core's messages.

use super::Endpoint;
use super::wire::{EncodedMessage, encode, encoded_size, estimate_size, pack};
use crate::api::address::Address;
use crate::calls::commit_notifier::CommitNotifier;
use crate::protocol::packet::Packet;
use crate::transport::sender::Dropped;
use crate::util::subjects::NETWORK;
use little_raft::{Body, Message, ReplicaID, Status, Term};
use little_raft_codec::Blocks;
use little_raft_system as system;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::error::Error;
use std::time::{Duration, Instant};

impl Endpoint {
    pub(super) fn send_from_core<T, D>(&mut self, message: Message<T, D>)
    where
        T: Serialize + DeserializeOwned + 'static,
        D: Serialize + DeserializeOwned,
    {
        let now = system::now();
        self.on_busy(now);
        if self.silent_term == Some(message.term) || self.responses.is_repeat(&message) {
            return;
        }
        let Message { to_id, term, .. } = message;
        let Some(address) = self.address_or_warn(to_id) else { return };
        if matches!(message.body, Body::Recovered { .. }) {
            return self.send_floor(&address, &message);
        }
        let is_append = matches!(message.body, Body::Append { .. });
        if is_append {
            self.fetch_proposed();
        }
        self.commit_notifier.on_outgoing(to_id, &message.body);
        let result = if self.spares.on_outgoing(&message, now) && !is_catching_up(&message.body) {
            self.hold(message, now)
        } else {
            if let Some(held) = self.spares.release(to_id, now) {
                self.send_encoded(held);
            }
            self.encode_and_send(&address, message)
        };
        if let Err(error) = result {
            self.on_unsendable(&*error, to_id, is_append.then_some(term));
        }
    }

    /// Sends the appends that we have held back from the spares for long enough. Also sends a
    /// heartbeat to each follower whose callers are waiting to hear of the latest commit.
    pub(super) fn send_due_appends(
        &mut self, status: &Status, has_proposals: bool, is_stopping: bool, now: Instant,
    ) {
        // Held appends rely on an alarm, and the ticker thread that fires alarms only runs if the
        // endpoint has `Callers`.
        let may_hold = self.callers.is_some() && !is_stopping;
        let mut due = self.spares.on_status(status, may_hold, now);
        if let Some(alarm) = self.spares.take_alarm(now) {
            self.sender.mailbox.notify_at(alarm);
        }
        let id = self.id();
        if status.leader != Some(id) || self.silent_term == Some(status.term) {
            self.commit_notifier = CommitNotifier::default();
        }
        let heartbeats = self.commit_notifier.take_due(status.commit, has_proposals);
        due.extend(
            heartbeats.into_iter().map(|(to, body)| Message::new(id, to, status.term, body)),
        );
        due.into_iter().for_each(|append| self.send_encoded(append));
    }

    /// Encodes an append, and passes it to `spares` to be held back. We have to keep it as bytes,
    /// because `Endpoint` is not generic over the user's types.
    fn hold<T, D>(&mut self, append: Message<T, D>, now: Instant) -> Result<(), Box<dyn Error>>
    where
        T: Serialize + DeserializeOwned + 'static,
        D: Serialize + DeserializeOwned,
    {
        let (append, _) = encode(append, &self.unchecked_fields, &mut self.encodings)?;
        let Body::Append { entries, .. } = &append.body else { return Ok(()) };
        let bytes = entries.iter().map(encoded_size).sum();
        self.spares.hold(append, bytes, now).for_each(|due| self.send_encoded(due));
        Ok(())
    }

    fn send_encoded(&mut self, append: EncodedMessage) {
        let Message { to_id, term, .. } = append;
        let Some(address) = self.address_or_warn(to_id) else { return };
        let pack = self.packer();
        let mut failure = None;
        self.sender.send_message(&address, append, encoded_size, |part| {
            pack(part, None).map_err(|error| keep(&mut failure, error))
        });
        if let Some(error) = failure {
            self.on_unsendable(&*error, to_id, Some(term));
        }
    }

    /// Encodes and sends a message in parts. A follower that is far behind only gets the first few
    /// parts, so encoding all entries up front would be wasted.
    fn encode_and_send<T, D>(
        &mut self, address: &Address, message: Message<T, D>,
    ) -> Result<(), Box<dyn Error>>
    where
        T: Serialize + DeserializeOwned + 'static,
        D: Serialize + DeserializeOwned,
    {
        let pack = self.packer();
        let mut failure = None;
        self.sender.send_message(address, message, estimate_size, |part| {
            let encoded = encode(part, &self.unchecked_fields, &mut self.encodings);
            let packet = encoded.and_then(|(part, snapshot)| pack(part, snapshot));
            packet.map_err(|error| keep(&mut failure, error))
        });
        failure.map_or(Ok(()), Err)
    }

    /// Returns a function that makes a packet of a message and the data of its snapshot.
    fn packer(
        &self,
    ) -> impl Fn(EncodedMessage, Option<Blocks>) -> Result<Packet, Box<dyn Error>> + use<> {
        let Endpoint { group_id, report, write_time, .. } = *self;
        let takes_calls = self.callers.is_some();
        move |message, snapshot| pack(group_id, write_time, message, snapshot, takes_calls, report)
    }

    fn address_or_warn(&self, id: ReplicaID) -> Option<Address> {
        let address = self.addresses.address_of(id);
        if address.is_none() {
            let text = format!("has no address for replica {id}: call `set_peer` on either side");
            self.sender.mailbox.logger.warn_if_lasting(NETWORK, &text);
        }
        address
    }

    /// Handles a message that we cannot encode. `append_in` is the message's term if it was an
    /// append, and `None` if it was a snapshot.
    fn on_unsendable(&mut self, error: &dyn Error, to_id: ReplicaID, append_in: Option<Term>) {
        self.silent_term = append_in.or(self.silent_term);
        let text = match append_in {
            Some(_) => format!("cannot send an entry ({error}), so another replica has to lead"),
            None => format!("cannot send its snapshot ({error}), so replica {to_id} stays behind"),
        };
        self.sender.mailbox.logger.warn(NETWORK, &text);
    }

    /// Records that the replica is in the middle of an iteration, so that `stretch` can time it.
    pub(super) fn on_busy(&mut self, now: Instant) {
        self.write_time = self.stretch.as_mut().map_or(Duration::ZERO, |it| it.on_busy(now));
    }
}

/// Whether an append carries entries that are already committed, which means that the follower is
/// catching up. There may be far more of those entries than we should encode at once.
fn is_catching_up<T, D>(body: &Body<T, D>) -> bool {
    matches!(body, Body::Append { prev, entries, commit, .. } if prev.index < *commit && !entries.is_empty())
}

fn keep(failure: &mut Option<Box<dyn Error>>, error: Box<dyn Error>) -> Dropped {
    *failure = Some(error);
    Dropped
}
