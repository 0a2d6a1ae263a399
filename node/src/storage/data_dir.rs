//! The small files in the data directory: `node`, `commit` and `call`. Each holds a line with its
//! format version, a postcard value, and a CRC-32 of both. See `docs/internals/formats.md`.

use crate::storage::files::{explained, invalid, read_file, size_of_dir, write_file};
use little_raft::LogId;
use little_raft_disk::Identity;
use little_raft_node_logic::codec::encoding::{FormatLine, encode};
use little_raft_node_logic::config::Config;
use little_raft_node_logic::proto::handshake::Metadata;
use little_raft_node_logic::proto::log::{Batch, SnapshotHeader};
use little_raft_node_logic::proto::status::CallSite;
use little_raft_node_logic::server::io::DiskUsage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// We read `node` before we touch anything else, so its version also stands for the directory as a
/// whole.
const NODE: FormatLine = FormatLine { line: "little_raft node 1\n", what: "a metadata file" };
const COMMIT: FormatLine = FormatLine { line: "little_raft commit 1\n", what: "a commit position" };
const CALL: FormatLine = FormatLine { line: "little_raft call 1\n", what: "a running call" };

pub(crate) type Wal = little_raft_disk::Wal<Batch, SnapshotHeader>;

/// Opens the WAL, and creates it if it is missing.
///
/// Creating a missing WAL is normally dangerous, because the replica would forget its vote and the
/// entries that it has acknowledged. It is safe here, because a node's identity comes from the file
/// `node`. A new directory gets a new replica ID, and we notice if an existing one has lost its
/// log. The replica and cluster IDs don't exist yet when we create the WAL, so we label it with the
/// cluster's name and the node ID instead.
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

pub(super) fn encode_file(format: FormatLine, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = format.bytes().to_vec();
    encode(value, &mut bytes);
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Decodes a file and verifies its checksum. We ignore any bytes after that, because a file that is
/// overwritten in place may still end with the remains of a longer value.
pub(super) fn decode_file<V: DeserializeOwned>(format: FormatLine, bytes: &[u8]) -> io::Result<V> {
    let corrupt = || invalid("it is corrupt".into());
    let mut content = bytes;
    format.read(&mut content)?;
    let (value, rest) = postcard::take_from_bytes(content).map_err(|_| corrupt())?;
    let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
    if !rest.starts_with(&checksum.to_le_bytes()) {
        return Err(corrupt());
    }
    Ok(value)
}

/// Returns `None` if the directory is new.
pub(crate) fn read_metadata(dir: &Path) -> io::Result<Option<Metadata>> {
    let path = dir.join("node");
    let Some(bytes) = read_file(&path)? else { return Ok(None) };
    decode_file(NODE, &bytes).map(Some).map_err(|error| {
        invalid(format!(
            "cannot use {}: {error}. Nothing was changed. If the file is damaged, replace this node",
            path.display()
        ))
    })
}

pub(crate) fn write_metadata(dir: &Path, metadata: &Metadata) -> io::Result<()> {
    write_file(&dir.join("node"), |to| to.write_all(&encode_file(NODE, metadata)))
}

/// Reads a file that is only a hint, because we never fsync it. Returns `None` if it is missing or
/// torn, or has a different format version.
fn read_hint<V: DeserializeOwned>(path: &Path, format: FormatLine) -> io::Result<Option<V>> {
    Ok(read_file(path)?.and_then(|bytes| decode_file(format, &bytes).ok()))
}

/// Reads the recorded commit position. Returns the start of the log if there is none.
pub(crate) fn read_commit(dir: &Path) -> io::Result<LogId> {
    Ok(read_hint(&dir.join("commit"), COMMIT)?.unwrap_or_default())
}

pub(crate) fn write_commit(dir: &Path, position: LogId) -> io::Result<()> {
    overwrite(&open_in_place(&dir.join("commit"))?, COMMIT, &position)
}

/// Returns the call that was running when the node's process last ended, if there was one.
pub(crate) fn read_call(dir: &Path) -> io::Result<Option<CallSite>> {
    let call = read_hint::<CallSite>(&dir.join("call"), CALL)?;
    Ok(call.filter(|call| !call.method.is_empty()))
}

/// Returns a function that records which call is running. It ignores errors, since the worst that
/// can happen is that we cannot name the call after a crash.
pub(crate) fn call_recorder(dir: &Path) -> io::Result<impl Fn(&CallSite) + use<>> {
    let file = open_in_place(&dir.join("call"))?;
    Ok(move |call: &CallSite| drop(overwrite(&file, CALL, call)))
}

/// Opens a file without truncating it, because a crash right after truncating would leave it empty.
fn open_in_place(path: &Path) -> io::Result<File> {
    let file = little_raft_disk::private_file().create(true).write(true).truncate(false).open(path);
    file.map_err(|error| explained(&error, format!("cannot write {}", path.display())))
}

fn overwrite(file: &File, format: FormatLine, value: &impl Serialize) -> io::Result<()> {
    let bytes = encode_file(format, value);
    #[cfg(unix)]
    return std::os::unix::fs::FileExt::write_all_at(file, &bytes, 0);
    #[cfg(windows)]
    return std::os::windows::fs::FileExt::seek_write(file, &bytes, 0).map(drop);
}
