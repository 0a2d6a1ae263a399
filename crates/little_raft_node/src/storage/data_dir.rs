//! The small files of the data directory, which `docs/node.md` describes. Each holds postcard and a
//! CRC-32. The file `node` has a header line before them.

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
/// That is safe for a node, because it is the file `node` that makes a directory a replica: a new
/// directory gets a new replica ID, and a missing log is noticed. Those IDs are drawn later than the
/// WAL is created, so we label the WAL with the name of the cluster and the node ID instead.
pub(crate) fn open_wal(config: &Config) -> io::Result<Wal> {
    let dir = config.data_dir.join("log");
    let cluster = u64::from(crc32fast::hash(config.cluster.as_bytes())).into();
    let identity = Identity { cluster, replica: config.node };
    match Wal::open(&dir, identity) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            little_raft_disk::create(&dir, cluster, config.node)?;
            Wal::open(&dir, identity)
        }
        opened => opened,
    }
}

/// How full the disk of a data directory is, or `None` if the system cannot tell.
pub(crate) fn disk_usage(dir: &Path) -> Option<DiskUsage> {
    let disk = fs4::statvfs(dir).ok()?;
    let store = size_of_dir(&dir.join("state"));
    Some(DiskUsage { free: disk.available_space(), size: disk.total_space(), store })
}

/// The first line of the file `node`. It names the format of the whole directory.
fn header_line() -> String {
    format!("little_raft_node data {FORMAT}\n")
}

pub(super) fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Reads a value and its checksum. Anything may follow them.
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

/// The start of the log if the file is missing or torn.
pub(crate) fn read_commit(dir: &Path) -> io::Result<LogId> {
    Ok(read_file(&dir.join("commit"))?.and_then(|bytes| checked(&bytes)).unwrap_or_default())
}

pub(crate) fn write_commit(dir: &Path, position: LogId) -> io::Result<()> {
    overwrite(&open_in_place(&dir.join("commit"))?, &position)
}

/// The call in which the latest process has ended.
pub(crate) fn read_call(dir: &Path) -> io::Result<Option<CallSite>> {
    let call = read_file(&dir.join("call"))?.and_then(|bytes| checked::<CallSite>(&bytes));
    Ok(call.filter(|call| !call.method.is_empty()))
}

/// Returns a function that records the call that runs. If that fails, a crash has no name.
pub(crate) fn call_recorder(dir: &Path) -> io::Result<impl Fn(&CallSite) + use<>> {
    let file = open_in_place(&dir.join("call"))?;
    overwrite(&file, &CallSite::default())?;
    Ok(move |call: &CallSite| drop(overwrite(&file, call)))
}

/// If the file were truncated first, a crash could leave it empty.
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
