//! Shares a data directory with etcd. We never change etcd's files, which are in `member`.
//!
//! Two things must not happen there. If we started empty beside etcd's data, clients would conclude
//! that all their keys were deleted. And if an operator goes back to etcd for a month and then tries
//! kv again, we must not serve what we had a month ago. So while we are empty, we note a checksum of
//! etcd's data, and once we have data of our own, we only start if that has not changed.

use crate::config::{Config, NodeConfig, SUBDIRECTORY};
use crate::directory::{Directory, write_durably};
use crate::etcd::restored::initial_members_to_restore;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const IDENTITY: &str = "etcd-identity";
const CHECKSUM: &str = "etcd-checksum";
/// bbolt rewrites one of its first two pages at every commit, and etcd commits when it starts. A
/// page has at most 64 KB. Unlike a modification time, their checksum survives copying the volume.
const META_PAGES: u64 = 128 << 10;

/// Who a member is. etcd's `--initial-*` flags only have to say so at its first start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub(super) id: u64,
    pub(super) raft: String,
    /// The address in `--initial-advertise-peer-urls`, which may be another name for `raft`.
    pub(super) advertised: String,
}

impl Identity {
    /// The identity in etcd's data directory, or `None` if the node has no data yet.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or is damaged.
    pub fn load(data_dir: &Path) -> io::Result<Option<Identity>> {
        let dir = data_dir.join(SUBDIRECTORY);
        let explain = |error| io::Error::other(format!("{SUBDIRECTORY}/{IDENTITY}: {error}"));
        Directory::at(&dir).has_data()?.then(|| Identity::read(&dir).map_err(explain)).transpose()
    }

    fn read(dir: &Path) -> io::Result<Identity> {
        Ok(serde_json::from_slice(&fs::read(dir.join(IDENTITY))?)?)
    }

    /// Stores the identity in etcd's data directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn save(&self, data_dir: &Path) -> io::Result<()> {
        let dir = data_dir.join(SUBDIRECTORY);
        if Identity::read(&dir).is_ok_and(|old| old == *self) {
            return Ok(());
        }
        write_durably(&dir.join(IDENTITY), &serde_json::to_vec(self)?)
    }
}

/// What etcd's data means for a node that is starting.
pub(crate) enum EtcdData {
    /// There is none, or the node has taken over.
    None,
    /// The node has to wait for a snapshot of it.
    AwaitsSnapshot { advice: String },
    /// It comes from `etcdutl snapshot restore`, for a cluster with these Raft addresses.
    Restored { db: PathBuf, initial_members: Vec<String> },
}

/// Looks for etcd's data before a node starts. Fails if the node's own data may be outdated.
pub(crate) fn check_data(
    config: &Config, own: &NodeConfig, directory: &Directory,
) -> io::Result<EtcdData> {
    let dir = &directory.path;
    let places = [&config.data_directory, dir].map(|parent| parent.join("member"));
    // etcd keeps other users out of its directory, so an error may well hide data.
    let is_etcds = |it: &Path| it.is_dir() && it.join("snap").try_exists().unwrap_or(true);
    let Some(member) = places.iter().find(|member| is_etcds(member)) else {
        return Ok(EtcdData::None);
    };
    let theirs = member.display();
    let mut pages = Vec::new();
    let db = File::open(member.join("snap/db"));
    if let Err(error) = db.and_then(|db| db.take(META_PAGES).read_to_end(&mut pages))
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(io::Error::other(format!("cannot read {theirs}: {error}; run as etcd's user")));
    }
    let checksum = crc32fast::hash(&pages).to_string();
    if !directory.has_data()? {
        write_durably(&dir.join(CHECKSUM), checksum.as_bytes())?;
        if let Some(initial_members) = initial_members_to_restore(member, dir, own)? {
            return Ok(EtcdData::Restored { db: member.join("snap/db"), initial_members });
        }
        let advice = format!(
            "{theirs} holds etcd's data, so this node waits instead of starting empty. Take a \
             snapshot of etcd with `etcdctl snapshot save FILE`, start kv on all members, and run \
             `kv bootstrap --from FILE --nodes ALL,CLIENT,URLS`. If the others already have a \
             cluster, use `etcdctl member add`. To start empty, move that directory away"
        );
        return Ok(EtcdData::AwaitsSnapshot { advice });
    }
    if fs::read_to_string(dir.join(CHECKSUM)).ok() != Some(checksum) {
        let ours = dir.display();
        return Err(io::Error::other(format!(
            "etcd's data in {theirs} has changed since kv took over, so kv's may be outdated. To go \
             on with etcd's, move {ours} away on all members, and run `kv bootstrap --from` with a \
             new snapshot. To go on with kv's, move {theirs} away"
        )));
    }
    Ok(EtcdData::None)
}
