//! Several times a second, each node publishes a [`Note`] that bypasses the log. From those of the
//! others, it learns how fast their clocks run, how far away they are, which release they run, and
//! what they would say on the status page.

use crate::clock::{PeerClock, Rate, Reading};
use crate::database::{Database, NodeStatus};
use crate::lock;
use crate::proto::kv::Note;
use little_raft_cluster::{Handle, ReplicaID};
use metrics::{counter, histogram};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// This is half of the longest step that the cluster time takes.
const PERIOD: Duration = Duration::from_millis(250);
/// A member whose latest note is older than this is not responding.
const MAX_AGE: Duration = Duration::from_secs(2);

/// A recent note.
pub(crate) struct Heard {
    pub(crate) note: Note,
    age: Duration,
}

impl Database {
    /// The notes of the replicas that are responding, including our own.
    pub(crate) fn notes(&self) -> BTreeMap<ReplicaID, Heard> {
        let notes = self.replica.with(Handle::notes).unwrap_or_default();
        let recent = notes.into_iter().filter(|(_, note)| note.age <= MAX_AGE);
        let decoded = recent.filter_map(|(replica, it)| {
            let note = Note::decode(&it.bytes[..]).ok()?;
            Some((replica, Heard { note, age: it.age }))
        });
        decoded.collect()
    }

    /// Whether all members are responding, and understand this version.
    pub(super) fn do_all_understand(&self, version: u32) -> bool {
        let understands = |bytes: &[u8]| Note::decode(bytes).is_ok_and(|it| it.release >= version);
        let Some(status) = self.node_status() else { return false };
        let members = Vec::from_iter(status.replicas.iter().map(|member| member.replica));
        self.replica.with(|handle| handle.have_upgraded(&members, MAX_AGE, understands))
            == Some(true)
    }

    /// The cluster time in milliseconds. A follower goes by the leader's latest note.
    pub(crate) fn cluster_time(&self) -> u64 {
        if self.own_term().is_some() {
            return self.own_time();
        }
        let leader = self.replica.with(|handle| handle.status()?.leader).flatten();
        let heard = leader.and_then(|leader| self.notes().remove(&leader));
        let told = heard.map_or(0, |it| it.note.time.saturating_add(it.age.as_millis() as u64));
        told.max(self.any_store().map_or(0, |store| store.time()))
    }

    /// The time that this node would stamp an entry with.
    pub(super) fn own_time(&self) -> u64 {
        let stamped = self.any_store().map_or(0, |store| store.time());
        let mut clock = lock(&self.replica.clock);
        let now = self.replica.started.elapsed();
        clock.see_stamp(stamped, now);
        clock.advance(now)
    }

    fn own_note(&self, status: &NodeStatus) -> Note {
        Note {
            id: self.own.id,
            release: self.config.release,
            time: self.own_time(),
            term: status.health.term as u64,
            leader: status.leader.unwrap_or_default(),
            committed: status.health.commit as u64,
            applied: status.health.applied as u64,
            is_current: self.store().is_ok(),
            ..Note::default()
        }
    }
}

pub(super) async fn exchange_notes(database: Arc<Database>) {
    let mut peers = BTreeMap::<ReplicaID, PeerClock>::new();
    while let Some(status) = database.node_status() {
        let own = status.own().map(|own| own.replica);
        let notes = database.notes();
        let now = database.replica.started.elapsed();
        let mut echoes = HashMap::new();
        peers.retain(|replica, _| notes.contains_key(replica));
        for member in status.replicas.iter().filter(|member| !member.is_own) {
            // etcd writes the IDs of members in hexadecimal.
            let to = [("To", format!("{:x}", member.id))];
            let metrics = &database.metrics;
            let heard = notes.get(&member.replica);
            let failures = metrics.scope(|| counter!("etcd_network_peer_sent_failures_total", &to));
            failures.increment(u64::from(heard.is_none()));
            let Some(Heard { note, age, .. }) = heard else { continue };
            let reading = Reading {
                theirs: Duration::from_micros(note.clock),
                ours: now.saturating_sub(*age),
            };
            echoes.insert(member.replica as u64, note.clock.saturating_add(age.as_micros() as u64));
            let echo = own.and_then(|own| note.echoes.get(&(own as u64)));
            if peers.entry(member.replica).or_default().add(reading)
                && let Some(echo) = echo
                && let Some(round_trip) = reading.ours.checked_sub(Duration::from_micros(*echo))
            {
                let name = "etcd_network_peer_round_trip_time_seconds";
                metrics.scope(|| histogram!(name, &to)).record(round_trip);
            }
        }
        let rate_of = |replica| match peers.get(&replica) {
            _ if Some(replica) == own => Rate::OWN,
            Some(peer) => peer.rate(now),
            None => Rate::UNKNOWN,
        };
        if let Some(core) = database.replica.with(Handle::status).flatten() {
            let rate = core.membership.reached_by_quorum(rate_of);
            lock(&database.replica.clock).set_quorum_rate(rate);
        }
        let note = Note { clock: now.as_micros() as u64, echoes, ..database.own_note(&status) };
        database.replica.with(|handle| handle.publish_note(note.encode_to_vec()));
        tokio::time::sleep(PERIOD).await;
    }
}
