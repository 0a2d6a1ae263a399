//! The small files in the data directory: `node`, `commit` and `call`, which `docs/node.md`
//! describes. Each holds a postcard value followed by a CRC-32, and `node` also starts with a
//! header line.

use crate::storage::files::{FORMAT, explained, invalid, read_file, size_of_dir, write_file};
use little_raft::LogId;
use little_raft_disk::{DiskStorage, Identity};
use little_raft_logic::codec::encoding::encoded;
use little_raft_logic::config::Config;
use little_raft_logic::proto::handshake::Metadata;
use little_raft_logic::proto::log::{Batch, SnapshotHeader};
use little_raft_logic::proto::status::CallSite;
use little_raft_logic::server::io::DiskUsage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

pub(crate) type Wal = DiskStorage<Batch, SnapshotHeader>;

/// Opens the WAL, and creates it if it is missing.
///
/// Creating a missing WAL is normally dangerous, but it is safe here, because a node's identity
/// comes from the file `node`. A new directory gets a new replica ID, and we notice if an existing
/// one has lost its log. The replica and cluster IDs don't exist yet when we create the WAL, so we
/// label it with the cluster's name and the node ID instead.
pub(crate) fn open_wal(config: &Config) -> io::Result<Wal> {
    let dir = config.data_dir.join("log");
    let cluster = u64::from(crc32fast::hash(config.cluster.as_bytes())).into();
    let owner = u64::from(config.node) as usize;
    let identity = Identity { cluster, replica: owner };
    match Wal::open(&dir, identity) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            little_raft_disk::create(&dir, cluster, owner)?;
            Wal::open(&dir, identity)
        }
        opened => opened,
    }
}

/// Measures the disk that holds a data directory. Returns `None` if the system cannot tell us.
pub(crate) fn disk_usage(dir: &Path) -> Option<DiskUsage> {
    let disk = fs4::statvfs(dir).ok()?;
    let store = size_of_dir(&dir.join("state"));
    Some(DiskUsage { free: disk.available_space(), size: disk.total_space(), store })
}

/// The first line of the file `node`, which gives the format version of the whole directory.
fn header_line() -> String {
    format!("little_raft_node data {FORMAT}\n")
}

pub(super) fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Decodes a value and verifies its checksum. We ignore any bytes after that, because a file that
/// is overwritten in place may still end with the remains of a longer value.
pub(super) fn checked<V: DeserializeOwned>(bytes: &[u8]) -> Option<V> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
    rest.starts_with(&checksum.to_le_bytes()).then_some(value)
}

/// Returns `None` if the directory is new.
pub(crate) fn read_metadata(dir: &Path) -> io::Result<Option<Metadata>> {
    let path = dir.join("node");
    let Some(bytes) = read_file(&path)? else { return Ok(None) };
    let Some(bytes) = bytes.strip_prefix(header_line().as_bytes()) else {
        return Err(invalid(format!(
            "{} is not a data directory of format version {FORMAT}, and was left unchanged: run \
             the version of little_raft_node that wrote it",
            dir.display()
        )));
    };
    let corrupt = || invalid(format!("{} is corrupt: replace this node", path.display()));
    checked(bytes).map(Some).ok_or_else(corrupt)
}

pub(crate) fn write_metadata(dir: &Path, metadata: &Metadata) -> io::Result<()> {
    write_file(&dir.join("node"), |to| {
        to.write_all(header_line().as_bytes())?;
        to.write_all(&with_checksum(encoded(metadata)))
    })
}

/// Reads the recorded commit position. Returns the start of the log if the file is missing or torn.
pub(crate) fn read_commit(dir: &Path) -> io::Result<LogId> {
    Ok(read_file(&dir.join("commit"))?.and_then(|bytes| checked(&bytes)).unwrap_or_default())
}

pub(crate) fn write_commit(dir: &Path, position: LogId) -> io::Result<()> {
    overwrite(&open_in_place(&dir.join("commit"))?, &position)
}

/// Returns the call that was running when the node's process last ended, if there was one.
pub(crate) fn read_call(dir: &Path) -> io::Result<Option<CallSite>> {
    let call = read_file(&dir.join("call"))?.and_then(|bytes| checked::<CallSite>(&bytes));
    Ok(call.filter(|call| !call.method.is_empty()))
}

/// Returns a function that records which call is running. It ignores errors, since the worst that
/// can happen is that we cannot name the call after a crash.
pub(crate) fn call_recorder(dir: &Path) -> io::Result<impl Fn(&CallSite) + use<>> {
    let file = open_in_place(&dir.join("call"))?;
    overwrite(&file, &CallSite::default())?;
    Ok(move |call: &CallSite| drop(overwrite(&file, call)))
}

/// Opens a file without truncating it, because a crash right after truncating would leave it empty.
fn open_in_place(path: &Path) -> io::Result<File> {
    let file = little_raft_disk::private_file().create(true).write(true).truncate(false).open(path);
    file.map_err(|error| explained(&error, format!("cannot write {}", path.display())))
}

fn overwrite(file: &File, value: &impl Serialize) -> io::Result<()> {
    let bytes = with_checksum(encoded(value));
    #[cfg(unix)]
    return std::os::unix::fs::FileExt::write_all_at(file, &bytes, 0);
    #[cfg(windows)]
    return std::os::windows::fs::FileExt::seek_write(file, &bytes, 0).map(drop);
}
