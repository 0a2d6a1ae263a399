//! The identity of a node, and the disks of the others, so that a node that has lost its disk does not vote.
//!
//! A vote is a promise that must survive. A node that has lost its disk has forgotten its promises, and
//! the cluster could lose data if it went on as if nothing had happened. So each disk gets a random
//! number at the first start, and the other nodes remember it.
//!
//! Nodes also remember how their cluster began. So they recognize a node that has begun another one by
//! mistake.

use crate::state::files::{FORMAT, damaged, invalid, read_file, write_file};
use crate::wire::frames::Beginning;
use little_raft::ReplicaID;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The identity of a node, in the file `node` of its folder.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    path: PathBuf,
    pub(crate) id: ReplicaID,
    pub(crate) cluster: String,
    /// A random number that the disk was given at the first start.
    pub(crate) disk: u64,
    /// How the cluster began. `None` at a node that joins, until it was added.
    pub(crate) beginning: Option<Beginning>,
}

/// The disks of the other nodes, in the file `disks`.
#[derive(Debug)]
pub(crate) struct Disks {
    path: PathBuf,
    disks: BTreeMap<ReplicaID, u64>,
}

impl Identity {
    /// Reads the identity, or creates one if the folder has none.
    pub(crate) fn open(folder: &Path, id: ReplicaID, cluster: &str) -> io::Result<Identity> {
        let path = folder.join("node");
        let identity = match read_file(&path)? {
            Some(text) => {
                let text =
                    text.strip_prefix(title().as_bytes()).ok_or_else(|| other_format(folder))?;
                Identity::read(&path, text).ok_or_else(|| damaged(&path))?
            }
            None => {
                let cluster = cluster.to_string();
                let disk = rand::random();
                let new = Identity { path, id, cluster, disk, beginning: None };
                new.save()?;
                new
            }
        };
        if identity.id != id || identity.cluster != cluster {
            return Err(invalid(format!(
                "{} belongs to node {} of the cluster {:?}, not to node {id} of {cluster:?}",
                folder.display(),
                identity.id,
                identity.cluster
            )));
        }
        Ok(identity)
    }

    /// Reads what follows the title: `ID DISK CLUSTER`, and `NODE,NODE BACKUP` in the next line.
    fn read(path: &Path, text: &[u8]) -> Option<Identity> {
        let mut lines = str::from_utf8(text).ok()?.lines();
        let mut words = lines.next()?.splitn(3, ' ');
        let id = words.next()?.parse().ok()?;
        let disk = u64::from_str_radix(words.next()?, 16).ok()?;
        let cluster = words.next()?.to_string();
        let mut beginning = None;
        if let Some(line) = lines.next() {
            let (first_nodes, backup) = line.split_once(' ')?;
            let mut nodes = BTreeSet::new();
            for node in first_nodes.split(',') {
                nodes.insert(node.parse().ok()?);
            }
            let backup = match backup {
                "-" => None,
                number => Some(u64::from_str_radix(number, 16).ok()?),
            };
            beginning = Some(Beginning { nodes, backup });
        }
        Some(Identity { path: path.to_path_buf(), id, cluster, disk, beginning })
    }

    /// Remembers how the cluster began.
    pub(crate) fn set_beginning(&mut self, beginning: Option<Beginning>) -> io::Result<()> {
        self.beginning = beginning;
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        let mut text = title();
        text += &format!("{} {:016x} {}\n", self.id, self.disk, self.cluster);
        if let Some(beginning) = &self.beginning {
            let nodes: Vec<String> = beginning.nodes.iter().map(ToString::to_string).collect();
            let backup = beginning.backup.map_or("-".into(), |number| format!("{number:016x}"));
            text += &format!("{} {backup}\n", nodes.join(","));
        }
        write_file(&self.path, |to| to.write_all(text.as_bytes()))
    }
}

/// The first line of the file `node`. It names the format of the whole data directory.
fn title() -> String {
    format!("little_raft_node data {FORMAT}\n")
}

fn other_format(dir: &Path) -> io::Error {
    invalid(format!(
        "{} is not a data directory of format version {FORMAT}, and was left unchanged: run the \
         version of little_raft_node that wrote it",
        dir.display()
    ))
}

impl Disks {
    pub(crate) fn open(folder: &Path) -> io::Result<Disks> {
        let path = folder.join("disks");
        let text = read_file(&path)?.unwrap_or_default();
        let disks = Disks::read(&text).ok_or_else(|| damaged(&path))?;
        Ok(Disks { path, disks })
    }

    /// Reads lines of `ID DISK`.
    fn read(text: &[u8]) -> Option<BTreeMap<ReplicaID, u64>> {
        let mut disks = BTreeMap::new();
        for line in str::from_utf8(text).ok()?.lines() {
            let (id, disk) = line.split_once(' ')?;
            disks.insert(id.parse().ok()?, u64::from_str_radix(disk, 16).ok()?);
        }
        Some(disks)
    }

    /// The disk that a node had when it last greeted.
    pub(crate) fn get(&self, id: ReplicaID) -> Option<u64> {
        self.disks.get(&id).copied()
    }

    /// Whether one of the nodes has this disk.
    pub(crate) fn contain(&self, disk: u64) -> bool {
        self.disks.values().any(|known| *known == disk)
    }

    /// Remembers the disk of a node. Returns false if it is a member that had another one.
    pub(crate) fn remember(
        &mut self, id: ReplicaID, disk: u64, is_member: bool,
    ) -> io::Result<bool> {
        if let Some(known) = self.get(id)
            && (known == disk || is_member)
        {
            return Ok(known == disk);
        }
        self.disks.insert(id, disk);
        self.save()?;
        Ok(true)
    }

    /// Forgets all nodes for which the function returns false: they may come back with another disk.
    pub(crate) fn retain(&mut self, keep: impl Fn(ReplicaID) -> bool) -> io::Result<()> {
        let before = self.disks.len();
        self.disks.retain(|id, _| keep(*id));
        if self.disks.len() < before { self.save() } else { Ok(()) }
    }

    fn save(&self) -> io::Result<()> {
        let mut text = String::new();
        for (id, disk) in &self.disks {
            text += &format!("{id} {disk:016x}\n");
        }
        write_file(&self.path, |to| to.write_all(text.as_bytes()))
    }
}
