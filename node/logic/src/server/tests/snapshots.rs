//! What the tests of compaction, transfers and the divergence check have in common.

use super::rig::{Counter, Rig, SECOND};
use crate::config::Config;
use crate::fsm::program::Program;
use crate::fsm::service::{NoResult, Service, answer, decode};
use crate::proto::frame::{Frame, Kind};
use crate::proto::message::{Fetch, PeerMessage};
use crate::server::log::compaction::latest_file;
use little_raft::Index;
use serde::{Deserialize, Serialize};

/// The amount for which [`Faulty`] returns a wrong sum.
pub(super) const UNLUCKY: u64 = 13;

/// A [`Counter`] with a bug.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Counter")]
struct Faulty {
    sum: u64,
}

impl Service for Faulty {
    const COMMANDS: &'static [&'static str] = Counter::COMMANDS;
    type Client = ();

    fn apply(&mut self, _: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        let (amount,): (u64,) = decode(arguments)?;
        self.sum += amount;
        answer(&(self.sum + u64::from(amount == UNLUCKY)), reply);
        Ok(())
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Counter::check(method, arguments)
    }

    fn query(&self, _: &str, _: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        answer(&self.sum, reply);
        Ok(())
    }
}

/// A snapshot is due after about ten writes.
pub(super) fn small_log(config: &mut Config) {
    config.snapshot_growth = 5_000;
}

pub(super) fn is_digest(frame: Frame<'_>) -> bool {
    frame.kind == Kind::Peer && matches!(frame.decode(), Ok(PeerMessage::Digest(_)))
}

/// The offset that a frame asks for, if it is a request for a chunk.
pub(super) fn fetched_offset(frame: Frame<'_>) -> Option<u64> {
    let fetch: Fetch<'_> = frame.decode().ok().filter(|_| frame.kind == Kind::Fetch)?;
    Some(fetch.offset)
}

impl Rig {
    /// Three nodes, of which node 3 is down, and needs entries that the others have compacted.
    pub(super) fn with_follower_left_behind() -> Rig {
        let mut rig = Rig::cluster_with(3, small_log);
        rig.crash(3);
        rig.compact_all_so_far();
        rig
    }

    /// Writes until node 1 has compacted all the entries that it has now. Then lets the cluster
    /// finish what it has begun.
    pub(super) fn compact_all_so_far(&mut self) {
        let last = self.server(1).raft().log.last().index;
        self.write_until(|rig| rig.base(1) > last);
        self.advance(2 * SECOND);
    }

    /// Writes at node 1, ten times a second, until a condition holds.
    #[track_caller]
    pub(super) fn write_until(&mut self, mut holds: impl FnMut(&mut Rig) -> bool) {
        self.until(|rig| {
            if holds(rig) {
                return true;
            }
            rig.write(1, 1);
            rig.advance(SECOND / 10);
            false
        });
    }

    pub(super) fn write_for(&mut self, seconds: u32) {
        let end = self.now + seconds * SECOND;
        self.write_until(|rig| rig.now >= end);
    }

    /// The last index that a node has compacted.
    pub(super) fn base(&self, host: usize) -> Index {
        self.server(host).raft().log.base.index
    }

    /// The last index in a node's latest snapshot.
    pub(super) fn snapshot_index(&self, host: usize) -> Index {
        self.server(host).raft().log.snapshot_last().index
    }

    /// The name of the file of that snapshot.
    pub(super) fn snapshot_name(&self, host: usize) -> String {
        latest_file(self.server(host).raft()).expect("there is a snapshot").name.clone()
    }

    pub(super) fn file_names(&mut self, host: usize) -> Vec<String> {
        self.host(host).disk.files.keys().cloned().collect()
    }

    /// Changes a byte of a node's latest snapshot.
    pub(super) fn rot(&mut self, host: usize) {
        let name = self.snapshot_name(host);
        self.host(host).disk.files.get_mut(&name).unwrap()[50] ^= 1;
    }

    pub(super) fn has_caught_up(&self, host: usize) -> bool {
        self.status(host).applied >= self.status(1).applied
    }

    /// Restarts a follower with a program that returns a wrong sum for [`UNLUCKY`].
    pub(super) fn make_faulty(&mut self, host: usize) {
        self.host(host).program = Program::of::<Faulty>();
        self.restart(host);
        self.until(|rig| rig.is_ready(host));
    }
}
