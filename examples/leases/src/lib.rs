//! Gives workers leases, and takes them away when their heartbeats stop.

pub mod port;

use little_raft_cluster::{Error, Handle, Leadership, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

pub const LEASE: Duration = Duration::from_secs(3);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Leases {
    pub ids: BTreeSet<u64>,
    last_id: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    Grant,
    Expire(u64),
}

impl State for Leases {
    type Command = Command;
    type Outcome = u64;

    fn apply(&mut self, command: Command) -> u64 {
        match command {
            Command::Grant => {
                self.last_id += 1;
                self.ids.insert(self.last_id);
                self.last_id
            }
            Command::Expire(id) => {
                self.ids.remove(&id);
                id
            }
        }
    }
}

/// What this process has heard of each lease, under each fencing token.
#[derive(Default)]
pub struct Controller {
    heartbeats: Mutex<BTreeMap<(u64, u64), Heartbeat>>,
}

#[derive(Clone, Copy)]
enum Heartbeat {
    HeardAt(Duration),
    Overdue,
}

impl Controller {
    /// Returns the leases that have run out. `now` is the time since the process started.
    pub fn overdue(&self, leadership: &Leadership, leases: &Leases, now: Duration) -> Vec<u64> {
        let token = leadership.fencing_token();
        let mut heartbeats = self.heartbeats.lock().unwrap();
        heartbeats.retain(|(heard_under, id), _| *heard_under == token && leases.ids.contains(id));
        let mut overdue = Vec::new();
        for &id in &leases.ids {
            // We don't know what earlier leaders have heard, so each lease starts afresh.
            let heartbeat = heartbeats.entry((token, id)).or_insert(Heartbeat::HeardAt(now));
            if !matches!(*heartbeat, Heartbeat::HeardAt(time) if now <= time + LEASE) {
                *heartbeat = Heartbeat::Overdue;
                overdue.push(id);
            }
        }
        overdue
    }

    /// Takes a worker's heartbeat, and returns whether the worker still has its lease.
    pub async fn renew(
        &self, replica: &Handle<Leases>, leadership: &Leadership, id: u64, now: Duration,
    ) -> Result<bool, Error> {
        let key = (leadership.fencing_token(), id);
        match self.heartbeats.lock().unwrap().entry(key).or_insert(Heartbeat::HeardAt(now)) {
            Heartbeat::HeardAt(time) => *time = now.max(*time),
            Heartbeat::Overdue => return Ok(false),
        }
        // A successor would not hear of this heartbeat, so we make sure that there is none yet.
        let exists = replica.read(move |leases| leases.ids.contains(&id)).await?;
        if leadership.has_ended() { Err(Error::LeadershipEnded) } else { Ok(exists) }
    }
}
