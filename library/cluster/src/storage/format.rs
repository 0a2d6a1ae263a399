//! What our files have in common: their first line, and the error for a corrupt file.

use super::files::{explain, write_atomically};
use crate::protocol::packet::encode_sized;
use little_raft_system::descriptors::open_patiently;
use little_raft_system::files;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

/// Reads enough of a large file to cover any of our headers.
pub(crate) fn read_header(file: &mut impl Read) -> io::Result<Vec<u8>> {
    const MAX_HEADER_BYTES: u64 = 256;
    let mut header = Vec::new();
    file.take(MAX_HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

/// Takes the line "`magic` `version`" off the start of a file, and returns the rest.
pub(crate) fn strip_format_line<'a>(
    content: &'a [u8], magic: &str, path: &Path,
) -> io::Result<&'a [u8]> {
    let rest = content.strip_prefix(magic.as_bytes()).ok_or_else(|| corrupt(path))?;
    match rest {
        [b' ', b'1', b'\n', rest @ ..] => Ok(rest),
        [b' ', version @ b'2'..=b'9', b'\n', ..] => {
            let text = format!(
                "{} has format version {}, but this release only reads version 1: run the release \
                 that wrote it, or a later release",
                path.display(),
                char::from(*version)
            );
            Err(io::Error::new(ErrorKind::InvalidData, text))
        }
        _ => Err(corrupt(path)),
    }
}

pub(crate) fn corrupt(path: &Path) -> io::Error {
    let path = path.display();
    let text = format!("{path} is corrupt, or comes from another directory: replace this replica");
    io::Error::new(ErrorKind::InvalidData, text)
}

/// Atomically writes a small file: the format line, a value in postcard, and a checksum.
pub(crate) fn write_value(path: &Path, magic: &str, value: &impl Serialize) -> io::Result<()> {
    let mut content = format!("{magic} 1\n").into_bytes();
    content.extend(encode_sized(value)?);
    content.extend(crc32fast::hash(&content).to_le_bytes());
    write_atomically(path, |file, _| file.write_all(&content))
        .map_err(|error| explain(error, "write", path))
}

/// Reads what [`write_value`] has written. `None` if there is no such file.
pub(crate) fn read_value<V: DeserializeOwned>(path: &Path, magic: &str) -> io::Result<Option<V>> {
    let content = match open_patiently(|| files().read(path)) {
        Ok(content) => content,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(explain(error, "read", path)),
    };
    let rest = strip_format_line(&content, magic, path)?;
    let (encoded, checksum) = rest.split_last_chunk().ok_or_else(|| corrupt(path))?;
    if crc32fast::hash(&content[..content.len() - checksum.len()]) != u32::from_le_bytes(*checksum)
    {
        return Err(corrupt(path));
    }
    postcard::from_bytes(encoded).map(Some).map_err(|_| corrupt(path))
}

/// Whether reading a file has shown that it is missing or corrupt.
pub(crate) fn is_damaged<V>(read: io::Result<Option<V>>) -> bool {
    match read {
        Ok(value) => value.is_none(),
        Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData),
    }
}
