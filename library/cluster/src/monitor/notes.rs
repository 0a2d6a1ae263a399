//! Each replica can publish a few bytes, and its peers see the latest ones. They bypass the log, so
//! they cost no fsync and need no quorum.

use crate::api::health::Note;
use crate::protocol::message::{NoteUpdate, NoteVersion};
use bytes::Bytes;
use little_raft::ReplicaID;
use little_raft_system as system;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A note goes to every member again and again, so it has to be small. The value is arbitrary.
pub(crate) const MAX_NOTE_BYTES: usize = 4096;

pub(crate) struct Notes {
    own_id: ReplicaID,
    next_version: NoteVersion,
    /// The latest note of each member, including ours, with the time at which we got it.
    latest: BTreeMap<ReplicaID, (NoteUpdate, Instant)>,
    /// When we send our own note next. `None` if we have none.
    send_at: Option<Instant>,
}

impl Notes {
    pub(crate) fn new(own_id: ReplicaID) -> Notes {
        let next_version = NoteVersion { incarnation: system::random(), number: 0 };
        Notes { own_id, next_version, latest: BTreeMap::new(), send_at: None }
    }

    pub(crate) fn set_own_id(&mut self, id: ReplicaID) {
        let own = self.latest.remove(&self.own_id);
        self.latest.extend(own.map(|own| (id, own)));
        self.own_id = id;
    }

    pub(crate) fn publish(&mut self, bytes: Bytes, now: Instant) {
        let update = NoteUpdate { version: self.next_version, age: Duration::ZERO, bytes };
        self.next_version.number += 1;
        self.latest.insert(self.own_id, (update, now));
        self.send_at = Some(now);
    }

    /// Returns our note if it is new, or if we have not sent it for `interval`.
    pub(crate) fn take_due(&mut self, now: Instant, interval: Duration) -> Option<NoteUpdate> {
        self.send_at.take_if(|at| now >= *at)?;
        self.send_at = Some(now + interval);
        let (update, published_at) = self.latest.get(&self.own_id)?;
        Some(NoteUpdate { age: now - *published_at, ..update.clone() })
    }

    pub(crate) fn on_update(&mut self, from: ReplicaID, update: NoteUpdate, now: Instant) {
        let NoteVersion { incarnation, number } = update.version;
        let is_known = self.latest.get(&from).is_some_and(|(known, _)| {
            known.version.incarnation == incarnation && known.version.number >= number
        });
        if !is_known && from != self.own_id && update.bytes.len() <= MAX_NOTE_BYTES {
            self.latest.insert(from, (update, now));
        }
    }

    /// Returns the notes of these members, and forgets those of any others.
    pub(crate) fn of(
        &mut self, members: &BTreeSet<ReplicaID>, now: Instant,
    ) -> BTreeMap<ReplicaID, Note> {
        self.latest.retain(|id, _| members.contains(id) || *id == self.own_id);
        let note = |(update, got_at): &(NoteUpdate, Instant)| Note {
            bytes: update.bytes.to_vec(),
            age: update.age.saturating_add(now - *got_at),
        };
        self.latest.iter().map(|(id, latest)| (*id, note(latest))).collect()
    }
}
