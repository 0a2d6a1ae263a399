//! The data directory.
//!
//! | File | Content |
//! |---|---|
//! | `node` | the [`Metadata`]: a title line, postcard, and a CRC-32 |
//! | `commit` | the commit position: postcard, and a CRC-32. It is not synced. |
//! | `log/` | the WAL |
//! | `snapshots/` | snapshots, and backups while they are fetched |

use crate::codec::encoding::encoded;
use crate::proto::handshake::Metadata;
use crate::storage::files::{FORMAT, invalid, read_file, write_file};
use little_raft::LogId;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// The first line of the file `node`. It names the format of the whole directory.
fn title() -> String {
    format!("little_raft_node data {FORMAT}\n")
}

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// Reads a value and its checksum. Anything may follow them.
fn checked<V: DeserializeOwned>(bytes: &[u8]) -> Option<V> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
    rest.starts_with(&checksum.to_le_bytes()).then_some(value)
}

/// Nothing if the directory is new.
pub(crate) fn read_metadata(dir: &Path) -> io::Result<Option<Metadata>> {
    let path = dir.join("node");
    let Some(bytes) = read_file(&path)? else { return Ok(None) };
    let Some(bytes) = bytes.strip_prefix(title().as_bytes()) else {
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
        to.write_all(title().as_bytes())?;
        to.write_all(&with_checksum(encoded(metadata)))
    })
}

/// The start of the log if the file is missing or torn.
pub(crate) fn read_commit(dir: &Path) -> io::Result<LogId> {
    Ok(read_file(&dir.join("commit"))?.and_then(|bytes| checked(&bytes)).unwrap_or_default())
}

pub(crate) fn write_commit(dir: &Path, position: LogId) -> io::Result<()> {
    // In place: if the file were truncated first, a crash could leave it empty.
    let mut file =
        File::options().create(true).write(true).truncate(false).open(dir.join("commit"))?;
    file.write_all(&with_checksum(encoded(&position)))
}
