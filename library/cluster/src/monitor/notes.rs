//! Each replica can publish a few bytes, and its peers see the latest ones. They bypass the log, so
//! they cost no fsync and need no quorum.
//!
//! Programs use notes to learn that all members run a new release, so a note must not outlive the
//! process that published it. We drop a note as soon as its member has restarted. While the member
//! is merely silent, we cannot know whether its process has ended, so each note says whether it is
//! [confirmed](Note::is_confirmed).

use crate::api::health::Note;
use crate::protocol::message::{NoteUpdate, NoteVersion};
use crate::util::rollout::Sighting;
use bytes::Bytes;
use little_raft::ReplicaID;
use little_raft_system as system;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// A note goes to every member again and again, so it has to be small. The value is arbitrary.
pub(crate) const MAX_NOTE_BYTES: usize = 4096;

pub(crate) struct Notes {
    own_id: ReplicaID,
    own_release: u32,
    started_at: Instant,
    next_version: NoteVersion,
    /// The latest note of each member, including ours.
    latest: BTreeMap<ReplicaID, Latest>,
    /// The number of the latest incarnation that we have heard from, for each peer.
    incarnations: BTreeMap<ReplicaID, usize>,
    /// When we send our own note next. `None` if we have none.
    send_at: Option<Instant>,
}

struct Latest {
    update: NoteUpdate,
    got_at: Instant,
    /// When we first and last heard from the process that published the note. That process has run
    /// for the whole period.
    heard: RangeInclusive<Instant>,
}

impl Notes {
    /// If `own_release` is not 0, we begin with an empty note, only to tell the others our release.
    pub(crate) fn new(own_id: ReplicaID, own_release: u32, now: Instant) -> Notes {
        let mut notes = Notes {
            own_id,
            own_release,
            started_at: now,
            next_version: NoteVersion { incarnation: system::random(), number: 0 },
            latest: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            send_at: None,
        };
        if own_release > 0 {
            notes.publish(Bytes::new(), now);
        }
        notes
    }

    pub(crate) fn set_own_id(&mut self, id: ReplicaID) {
        let own = self.latest.remove(&self.own_id);
        self.latest.extend(own.map(|own| (id, own)));
        self.own_id = id;
    }

    pub(crate) fn publish(&mut self, bytes: Bytes, now: Instant) {
        let Notes { next_version: version, own_release: release, .. } = *self;
        let update = NoteUpdate { version, age: Duration::ZERO, bytes, release };
        self.next_version.number += 1;
        self.record(self.own_id, update, now);
        self.send_at = Some(now);
    }

    /// Returns our note if it is new, or if we have not sent it for `interval`.
    pub(crate) fn take_due(&mut self, now: Instant, interval: Duration) -> Option<NoteUpdate> {
        self.send_at.take_if(|at| now >= *at)?;
        self.send_at = Some(now + interval);
        let Latest { update, got_at, .. } = self.latest.get(&self.own_id)?;
        Some(NoteUpdate { age: now - *got_at, ..update.clone() })
    }

    /// Records which run of a peer a packet comes from. If the peer has restarted, we drop its
    /// note, because it may now run another release.
    pub(crate) fn on_incarnation(&mut self, from: ReplicaID, number: usize) {
        if self.incarnations.get(&from).is_none_or(|known| *known < number) {
            self.incarnations.insert(from, number);
            self.latest.remove(&from);
        }
    }

    /// Records a peer's note, unless it comes from an earlier run of that peer. `incarnation` is
    /// `None` if the peer does not take part in replication yet.
    pub(crate) fn on_update(
        &mut self, from: ReplicaID, incarnation: Option<usize>, update: NoteUpdate, now: Instant,
    ) {
        let known = self.incarnations.get(&from);
        let is_late = incarnation.zip(known).is_some_and(|(number, known)| number < *known);
        if !is_late && from != self.own_id && update.bytes.len() <= MAX_NOTE_BYTES {
            self.record(from, update, now);
        }
    }

    fn record(&mut self, from: ReplicaID, update: NoteUpdate, now: Instant) {
        match self.latest.get_mut(&from) {
            Some(known) if known.update.version.incarnation == update.version.incarnation => {
                known.heard = *known.heard.start()..=now;
                if known.update.version.number < update.version.number {
                    known.update = update;
                    known.got_at = now;
                }
            }
            _ => drop(self.latest.insert(from, Latest { update, got_at: now, heard: now..=now })),
        }
    }

    /// The release in a member's latest note. We know our own even if we have no note.
    pub(crate) fn release_of(&self, id: ReplicaID, now: Instant) -> Option<Sighting<u32>> {
        if id == self.own_id {
            return Some(Sighting { claim: self.own_release, heard: self.started_at..=now });
        }
        let latest = self.latest.get(&id)?;
        Some(Sighting { claim: latest.update.release, heard: latest.heard.clone() })
    }

    /// The content of a member's latest note.
    pub(crate) fn content_of(&self, id: ReplicaID, now: Instant) -> Option<Sighting<Bytes>> {
        let claim = self.latest.get(&id)?.update.bytes.clone();
        Some(Sighting { claim, heard: self.release_of(id, now)?.heard })
    }

    /// Returns the notes of these members, and forgets those of any others.
    pub(crate) fn of(
        &mut self, members: &BTreeSet<ReplicaID>, now: Instant,
    ) -> BTreeMap<ReplicaID, Note> {
        self.latest.retain(|id, _| members.contains(id) || *id == self.own_id);
        self.incarnations.retain(|id, _| members.contains(id));
        let newest = self.latest.values().map(|latest| latest.heard.start()).max();
        let note = |id: ReplicaID, latest: &Latest| Note {
            bytes: latest.update.bytes.to_vec(),
            age: latest.update.age.saturating_add(now - latest.got_at),
            is_confirmed: id == self.own_id || Some(latest.heard.end()) >= newest,
        };
        self.latest.iter().map(|(id, latest)| (*id, note(*id, latest))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn update(process: u64) -> NoteUpdate {
        let version = NoteVersion { incarnation: process, number: 0 };
        NoteUpdate { version, age: Duration::ZERO, bytes: Bytes::new(), release: 0 }
    }

    fn confirmed(notes: &mut Notes, now: Instant) -> Vec<ReplicaID> {
        let all = notes.of(&BTreeSet::from([1, 2, 3]), now);
        all.into_iter().filter(|(_, note)| note.is_confirmed).map(|(id, _)| id).collect()
    }

    #[test]
    fn a_member_that_may_have_stopped_before_another_one_started_is_not_confirmed() {
        let start = Instant::now();
        let mut notes = Notes::new(1, 0, start);
        notes.publish(Bytes::new(), start);
        notes.on_update(2, None, update(20), start);
        notes.on_update(3, None, update(30), start + SECOND);
        assert_eq!(confirmed(&mut notes, start + SECOND), [1, 3]);
        notes.on_update(2, None, update(20), start + 2 * SECOND);
        assert_eq!(confirmed(&mut notes, start + 2 * SECOND), [1, 2, 3]);
    }

    #[test]
    fn a_note_that_arrives_after_its_member_has_restarted_is_ignored() {
        let now = Instant::now();
        let mut notes = Notes::new(1, 0, now);
        notes.on_incarnation(2, 8);
        notes.on_update(2, Some(7), update(20), now);
        assert_eq!(confirmed(&mut notes, now), []);
    }
}
