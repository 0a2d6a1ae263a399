//! Backups: the whole state in one file, with which a new cluster can begin.
//!
//! ```text
//! "little_raft_node backup FORMAT\n" | number: u64 | state | CRC-32 of everything before: u32
//! ```

use crate::storage::files::{Checksummed, FORMAT, explained, invalid, write_checked_file};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

/// How the backups of all format versions begin.
const MAGIC: &str = "little_raft_node backup ";

fn header_line() -> Vec<u8> {
    format!("{MAGIC}{FORMAT}\n").into_bytes()
}

/// A backup that is complete and not corrupt.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) path: PathBuf,
    /// Tells this backup from all others.
    pub(crate) number: u64,
}

/// Writes a captured state as a backup. An older file with this name stays unless `try_load` can
/// load the new one.
pub(crate) fn write_backup(
    path: &Path, capture: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    try_load: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let write = |to: &mut dyn Write| {
        let mut to = Checksummed::new(to);
        to.write_all(&header_line())?;
        to.write_all(&rand::random::<u64>().to_le_bytes())?;
        capture(&mut to)?;
        to.inner.write_all(&to.checksum.finalize().to_le_bytes())
    };
    write_checked_file(path, write, |new| Backup::open(new)?.read(try_load))
}

impl Backup {
    /// Opens a backup, and checks that all of it is there.
    pub(crate) fn open(path: &Path) -> io::Result<Backup> {
        let name = path.display();
        let number = Backup::read_id(path)?;
        let check = || {
            let mut from = BufReader::with_capacity(1 << 20, File::open(path)?);
            let mut content = Checksummed::new((&mut from).take(content_size(path)?));
            io::copy(&mut content, &mut io::sink())?;
            let expected = content.checksum.finalize();
            let mut checksum = [0; 4];
            from.read_exact(&mut checksum)?;
            Ok(expected == u32::from_le_bytes(checksum))
        };
        match check() {
            Ok(true) => Ok(Backup { path: path.to_path_buf(), number }),
            Ok(false) => {
                let error = format!("{name} is corrupt or incomplete: use another backup");
                Err(invalid(error))
            }
            Err(error) => Err(explained(&error, format!("cannot read the backup {name}"))),
        }
    }

    /// The number of a backup.
    pub(crate) fn read_id(path: &Path) -> io::Result<u64> {
        let name = path.display();
        let explain = |error: io::Error| explained(&error, format!("cannot read {name}"));
        let mut start = Vec::new();
        let length = header_line().len() + 8;
        File::open(path)
            .and_then(|file| file.take(length as u64).read_to_end(&mut start))
            .map_err(explain)?;
        match start.strip_prefix(header_line().as_slice()).and_then(|rest| rest.first_chunk()) {
            Some(number) => Ok(u64::from_le_bytes(*number)),
            None if start.starts_with(MAGIC.as_bytes()) && !start.starts_with(&header_line()) => {
                Err(invalid(format!(
                    "{name} is not a backup of format version {FORMAT}: restore it with the \
                     version of little_raft_node that wrote it"
                )))
            }
            None => {
                let error = format!("{name} is not a backup of a little_raft_node");
                Err(invalid(error))
            }
        }
    }

    /// Reads the state in the backup with a function.
    pub(crate) fn read<R, E: From<io::Error>>(
        &self, read: impl FnOnce(&mut dyn Read) -> Result<R, E>,
    ) -> Result<R, E> {
        let mut from = BufReader::with_capacity(1 << 20, File::open(&self.path)?);
        let start = header_line().len() as u64 + 8;
        io::copy(&mut (&mut from).take(start), &mut io::sink())?;
        let size = content_size(&self.path)?.saturating_sub(start);
        read(&mut from.take(size))
    }
}

/// The size of a backup without its checksum.
fn content_size(path: &Path) -> io::Result<u64> {
    Ok(fs::metadata(path)?.len().saturating_sub(4))
}
