//! The top of a data directory. Its `manifest` is text:
//!
//! ```text
//! little_raft_cluster 1
//! cluster 5f0c6a1e9b3d7742
//! replica 3
//! group orders 1 2 3
//! address 4 10.0.0.4:7000
//! checksum 1b7d2c90
//! ```
//!
//! Each group is listed with its founders. A replica that is started with the wrong founders may
//! elect itself and commit entries that the real group knows nothing about. If it is then started
//! with the right ones, nothing in Raft can tell its entries from the group's, because both have
//! the same terms and indices. The list also lets us tell a new group from one whose directory is
//! lost.

use super::format::{corrupt, strip_format_line};
use crate::net::tcp::peers::Addresses;
use little_raft::ReplicaID;
use little_raft_disk::{ClusterID, Identity, Lock};
use little_raft_disk::{create_dir, explain, lock_dir, read_identity, sync_dir, write_atomically};
use little_raft_system::sync::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf, absolute};

const MANIFEST: &str = "manifest";
const MAGIC: &str = "little_raft_cluster";

/// Creates the data directory for [`Handle::open`](crate::Handle::open) or a [`Host`](crate::Host),
/// along with any missing parents.
///
/// Call this once in the life of a replica, and keep it out of your normal start-up path. Otherwise
/// an unmounted volume looks like a first start, and the replica comes back without the votes and
/// entries that it has acknowledged. If its data is ever lost, do not create it again under the
/// same ID: add a replica with a new one instead.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if the directory is not empty, or any error of the disk.
pub fn create(dir: impl AsRef<Path>, cluster: ClusterID, replica: ReplicaID) -> io::Result<()> {
    let dir = dir.as_ref();
    let _lock = little_raft_disk::create_empty(dir, MANIFEST)?;
    let identity = Identity { cluster, replica };
    Manifest { identity, groups: BTreeMap::new(), addresses: Addresses::new() }.write(dir)
}

/// An open data directory. It stays locked for as long as this exists.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    manifest: Mutex<Manifest>,
    _lock: Lock,
}

/// The directory of one group, and the identity that its files must have.
#[derive(Clone)]
pub(crate) struct GroupDir {
    pub(crate) path: PathBuf,
    pub(super) identity: Identity,
}

#[derive(Clone, Debug)]
struct Manifest {
    identity: Identity,
    /// The founders of each group.
    groups: BTreeMap<String, BTreeSet<ReplicaID>>,
    addresses: Addresses,
}

impl Directory {
    pub(crate) fn open(path: &Path) -> io::Result<Directory> {
        // The first read keeps our lock file out of other people's directories.
        Manifest::read(path)?;
        let lock = lock_dir(path)?;
        let manifest = Mutex::new(Manifest::read(path)?);
        Ok(Directory { path: absolute(path)?, manifest, _lock: lock })
    }

    pub(crate) fn identity(&self) -> Identity {
        self.manifest.lock().identity
    }

    pub(super) fn groups(&self) -> Vec<String> {
        self.manifest.lock().groups.keys().cloned().collect()
    }

    pub(crate) fn addresses(&self) -> Addresses {
        self.manifest.lock().addresses.clone()
    }

    pub(crate) fn store_addresses(&self, addresses: Addresses) -> io::Result<()> {
        self.edit(|manifest| manifest.addresses = addresses)
    }

    pub(super) fn locate(&self, name: &str) -> GroupDir {
        let Identity { cluster, replica } = self.identity();
        // We mix the name into the cluster ID, so that we notice if two groups' files are swapped.
        let cluster = (u64::from(cluster) ^ u64::from(crc32fast::hash(name.as_bytes()))).into();
        GroupDir {
            path: self.path.join("groups").join(name),
            identity: Identity { cluster, replica },
        }
    }

    /// Like [`locate`](Self::locate), but at the group's first start, we create that directory.
    pub(crate) fn open_group(
        &self, name: &str, founders: &BTreeSet<ReplicaID>,
    ) -> io::Result<GroupDir> {
        let recorded = self.manifest.lock().groups.get(name).cloned();
        match recorded {
            // The process that recorded it may have been killed before the manifest was durable.
            Some(recorded) if recorded == *founders => sync_dir(&self.path)?,
            Some(recorded) => {
                let text = format!(
                    "the group {name} was first started with the founders {recorded:?}, not \
                     {founders:?}. The founders never change, even if the members do. If the first \
                     start was a mistake, replace this replica"
                );
                return Err(io::Error::new(ErrorKind::InvalidInput, text));
            }
            None => self.create_group(name, founders)?,
        }
        Ok(self.locate(name))
    }

    fn create_group(&self, name: &str, founders: &BTreeSet<ReplicaID>) -> io::Result<()> {
        let GroupDir { path, identity } = self.locate(name);
        // An earlier attempt may have created the log, and crashed before it wrote the manifest.
        if read_identity(&path).is_err() {
            create_dir(&self.path.join("groups"))?;
            little_raft_disk::create(&path, identity.cluster, identity.replica)?;
        }
        // It may even have been killed just before its last fsync.
        sync_dir(&path)?;
        self.edit(|manifest| {
            manifest.groups.insert(name.into(), founders.clone());
        })
    }

    fn edit(&self, edit: impl FnOnce(&mut Manifest)) -> io::Result<()> {
        let mut manifest = self.manifest.lock();
        // Somebody may have replaced the directory since we opened it.
        if Manifest::read(&self.path)?.identity != manifest.identity {
            return Err(corrupt(&self.path.join(MANIFEST)));
        }
        let mut edited = manifest.clone();
        edit(&mut edited);
        edited.write(&self.path)?;
        *manifest = edited;
        Ok(())
    }
}

impl Manifest {
    fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(MANIFEST);
        write_atomically(&path, |file, _| file.write_all(self.to_text().as_bytes()))
            .map_err(|error| explain(error, "write", &path))
    }

    fn read(dir: &Path) -> io::Result<Manifest> {
        let path = dir.join(MANIFEST);
        let content = little_raft_disk::read_identity_file(dir, MANIFEST)?;
        let lines = strip_format_line(&content, MAGIC, &path)?;
        let manifest = Manifest::parse(&String::from_utf8_lossy(lines));
        // Comparing the whole text also checks the checksum.
        manifest.filter(|one| one.to_text().as_bytes() == content).ok_or_else(|| corrupt(&path))
    }

    fn to_text(&self) -> String {
        let Identity { cluster, replica } = self.identity;
        let mut text = format!("{MAGIC} 1\ncluster {cluster}\nreplica {replica}\n");
        for (name, founders) in &self.groups {
            let founders = String::from_iter(founders.iter().map(|id| format!(" {id}")));
            text += &format!("group {name}{founders}\n");
        }
        for (id, address) in &self.addresses {
            text += &format!("address {id} {address}\n");
        }
        format!("{text}checksum {:08x}\n", crc32fast::hash(text.as_bytes()))
    }

    fn parse(text: &str) -> Option<Manifest> {
        let mut lines = text.lines();
        let cluster = lines.next()?.strip_prefix("cluster ")?.parse().ok()?;
        let replica = lines.next()?.strip_prefix("replica ")?.parse().ok()?;
        let mut groups = BTreeMap::new();
        let mut addresses = Addresses::new();
        for line in lines {
            match Vec::from_iter(line.split(' '))[..] {
                ["group", name, ref founders @ ..] => {
                    let founders = founders.iter().map(|id| id.parse().ok());
                    groups.insert(name.to_string(), founders.collect::<Option<_>>()?);
                }
                ["address", id, address] => {
                    addresses.insert(id.parse().ok()?, address.to_string());
                }
                _ => {}
            }
        }
        Some(Manifest { identity: Identity { cluster, replica }, groups, addresses })
    }
}
