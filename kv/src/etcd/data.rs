//! Shares a data directory with etcd. We only ever read etcd's part of it, which is `member`.
//!
//! Two things must not happen there. If we started empty beside etcd's data, clients would conclude
//! that all their keys were deleted. And if an operator goes back to etcd for a month and then tries
//! kv again, we must not serve what we had a month ago. So while we are empty, we note a checksum of
//! etcd's data, and once we have data of our own, we only start if that has not changed.

use crate::config::{Config, NodeConfig, SUBDIRECTORY};
use little_raft_disk::{create_dir, write_atomically};
use little_raft_node::offline::has_data;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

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
        has_data(&dir)?.then(|| Identity::read(&dir).map_err(explain)).transpose()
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
        match Identity::read(&dir) {
            Ok(old) if old == *self => return Ok(()),
            // The operator has corrected the address of a node that never joined. The library ties
            // even an empty directory to its ID.
            Ok(old) if old.id != self.id && !has_data(&dir)? => fs::remove_dir_all(&dir)?,
            _ => {}
        }
        write_durably(&dir, IDENTITY, &serde_json::to_vec(self)?)
    }
}

fn write_durably(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    create_dir(dir)?;
    write_atomically(&dir.join(name), |file, _| file.write_all(content))
}

/// Looks for etcd's data before a node starts. If the node has to wait for a snapshot of that data,
/// returns the advice for its operator. Fails if the node's own data may be outdated.
pub(crate) fn check_data(config: &Config, own: &NodeConfig) -> io::Result<Option<String>> {
    let dir = config.dir_of(own);
    let places = [&config.data_directory, &dir].map(|parent| parent.join("member"));
    // etcd keeps other users out of its directory, so an error may well hide data.
    let is_etcds = |it: &Path| it.is_dir() && it.join("snap").try_exists().unwrap_or(true);
    let Some(member) = places.iter().find(|member| is_etcds(member)) else { return Ok(None) };
    let theirs = member.display();
    let mut pages = Vec::new();
    let db = File::open(member.join("snap/db"));
    if let Err(error) = db.and_then(|db| db.take(META_PAGES).read_to_end(&mut pages))
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(io::Error::other(format!("cannot read {theirs}: {error}; run as etcd's user")));
    }
    let checksum = crc32fast::hash(&pages).to_string();
    if !has_data(&dir)? {
        write_durably(&dir, CHECKSUM, checksum.as_bytes())?;
        let advice = format!(
            "{theirs} holds etcd's data, so this node waits instead of starting empty. Take a \
             snapshot of etcd with `etcdctl snapshot save FILE`, start kv on all members, and run \
             `kv bootstrap --from FILE --nodes ALL,CLIENT,URLS`. If the others already have a \
             cluster, use `etcdctl member add`. To start empty, move that directory away"
        );
        log::warn!("{advice}");
        return Ok(Some(advice));
    }
    if fs::read_to_string(dir.join(CHECKSUM)).ok() != Some(checksum) {
        let ours = dir.display();
        return Err(io::Error::other(format!(
            "etcd's data in {theirs} has changed since kv took over, so kv's may be outdated. To go \
             on with etcd's, move {ours} away on all members, and run `kv bootstrap --from` with a \
             new snapshot. To go on with kv's, move {theirs} away"
        )));
    }
    Ok(None)
}
