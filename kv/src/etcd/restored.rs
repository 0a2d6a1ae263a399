//! Recognizes a data directory that `etcdutl snapshot restore` has written, so that an operator's
//! script can go on restoring that way.
//!
//! Unlike any other data of etcd, this is complete without its log, and all members have the same.
//! We know it by that log, which only adds the members, and has never seen an election.
//!
//! A restore must happen exactly once. So when we first see one, we put a mark into `member`, which
//! goes away with the next restore, and a request into our own directory, which goes away if that
//! is emptied.

use crate::config::{NodeConfig, SUBDIRECTORY, Url, is_same_address};
use crate::directory::{sync_parent, write_durably};
use crate::proto::kv::{EtcdHardState, EtcdLogEntry, EtcdLogRecord, EtcdMemberChange};
use bytes::{Buf, Bytes};
use prost::Message;
use serde::Deserialize;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

const MARK: &str = "taken-over-by-kv";
const REQUEST: &str = "etcd-restore";
const FIRST_LOG: &str = "wal/0000000000000000-0000000000000000.wal";
/// The log of a restore has a few hundred bytes for each member. The rest of its file is zeros.
const MAX_LOG_BYTES: u64 = 64 << 10;
/// Two kinds of record in etcd's log.
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;

#[derive(Deserialize)]
struct Member {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<Url>,
}

/// Checks whether etcd's tools have restored a snapshot into `data_dir` that we have not taken over
/// yet. If so, moves our own data aside, and asks the node to create its cluster from that
/// snapshot.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn take_over_restore(data_dir: &Path) -> io::Result<()> {
    let member = data_dir.join("member");
    if member.join(MARK).exists() || restored_members(&member).is_none() {
        return Ok(());
    }
    let ours = data_dir.join(SUBDIRECTORY);
    if ours.exists() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let aside = ours.with_extension(format!("before-restore-{}", now.as_millis()));
        fs::rename(&ours, &aside)?;
        sync_parent(&aside)?;
        log::warn!(
            "etcdutl has restored a snapshot, so the old data is now in {}",
            aside.display()
        );
    }
    write_durably(&ours.join(REQUEST), b"")?;
    write_durably(&member.join(MARK), b"")
}

/// The Raft addresses of the initial members, if the empty node in `dir` is to restore `member`.
pub(super) fn initial_members_to_restore(
    member: &Path, dir: &Path, own: &NodeConfig,
) -> io::Result<Option<Vec<String>>> {
    if !dir.join(REQUEST).exists() {
        return Ok(None);
    }
    match restored_members(member) {
        // Without `--initial-cluster`, etcdutl makes up an address for the only member.
        Some(initial_members) if initial_members.len() == 1 => Ok(Some(vec![own.raft.clone()])),
        Some(initial_members)
            if !initial_members.iter().any(|it| is_same_address(it, &own.raft)) =>
        {
            Err(io::Error::other(format!(
                "the snapshot was restored for the members {}, but this node is {}; restore it again \
                 with this node's --initial-cluster",
                initial_members.join(", "),
                own.raft
            )))
        }
        initial_members => Ok(initial_members),
    }
}

/// The peer address of each member, or `None` unless `member` is a restore on which etcd has never
/// had a leader.
fn restored_members(member: &Path) -> Option<Vec<String>> {
    let names = |dir| fs::read_dir(member.join(dir)).into_iter().flatten().flatten();
    let count = |dir, kind| {
        names(dir).filter(|it| it.path().extension().is_some_and(|it| it == kind)).count()
    };
    // A new etcd has such a log too, but takes no snapshot before its first leader.
    if count("wal", "wal") != 1 || count("snap", "snap") != 1 {
        return None;
    }
    let mut log = Vec::new();
    File::open(member.join(FIRST_LOG)).ok()?.take(MAX_LOG_BYTES).read_to_end(&mut log).ok()?;
    members_in_first_term(log.into())
}

fn members_in_first_term(mut log: Bytes) -> Option<Vec<String>> {
    let mut members = Vec::new();
    // Each record follows its length, whose top byte says how much padding comes after it.
    while let header @ 1.. = log.try_get_u64_le().ok()? {
        let length = (header << 8 >> 8) as usize;
        let padding = (header >> 56 & 7) as usize;
        if log.len() < length + padding {
            return None;
        }
        let record = EtcdLogRecord::decode(log.split_to(length)).ok()?;
        log.advance(padding);
        match record.kind {
            HARD_STATE if EtcdHardState::decode(record.data.clone()).ok()?.term > 1 => return None,
            ENTRY => {
                let change = EtcdMemberChange::decode(EtcdLogEntry::decode(record.data).ok()?.data);
                let member: Member = serde_json::from_slice(&change.ok()?.context).ok()?;
                members.push(member.peer_urls.into_iter().next()?.address);
            }
            _ => {}
        }
    }
    (!members.is_empty()).then_some(members)
}
