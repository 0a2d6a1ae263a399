//! What both stores share: the commands, the hash of a row, and the format of a snapshot.

use fnv::FnvHasher;
use little_raft_cluster::{Store, StoreError, StoreResult};
use serde::{Deserialize, Serialize};
use std::hash::Hasher;
use std::io::{Read, Write};
use std::path::Path;

/// What the server and the tests need of a store.
pub(crate) trait Texts: Store<Command = Command, Outcome = ()> + Sized {
    fn open(dir: &Path) -> StoreResult<Self>;
    fn get(&self, key: &str) -> StoreResult<Option<Vec<u8>>>;
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Append { key: String, text: String },
    Remove { key: String },
}

impl Command {
    pub(crate) fn key(&self) -> &[u8] {
        let (Command::Append { key, .. } | Command::Remove { key }) = self;
        key.as_bytes()
    }

    /// Returns the key's new text.
    pub(crate) fn execute(&self, old: Option<&[u8]>) -> Option<Vec<u8>> {
        match self {
            Command::Append { text, .. } => {
                Some([old.unwrap_or_default(), text.as_bytes()].concat())
            }
            Command::Remove { .. } => None,
        }
    }
}

/// A running digest is the XOR of these. Unlike `DefaultHasher`, FNV is the same in every release.
pub(crate) fn hash(key: &[u8], text: Option<&[u8]>) -> u64 {
    let Some(text) = text else { return 0 };
    let mut hasher = FnvHasher::with_key(key.len() as u64);
    hasher.write(key);
    hasher.write(text);
    hasher.finish()
}

pub(crate) fn hash_rows<'a, E>(
    mut rows: impl Iterator<Item = Result<(&'a [u8], &'a [u8]), E>>,
) -> Result<u64, E> {
    rows.try_fold(0, |digest, row| row.map(|(key, text)| digest ^ hash(key, Some(text))))
}

pub(crate) fn write_rows<B: AsRef<[u8]>, E: Into<StoreError>>(
    to: &mut dyn Write, rows: impl Iterator<Item = Result<(B, B), E>>,
) -> StoreResult<()> {
    for row in rows {
        let (key, text) = row.map_err(Into::into)?;
        let row = (str::from_utf8(key.as_ref())?, str::from_utf8(text.as_ref())?);
        rmp_serde::encode::write(to, &Some(row))?;
    }
    Ok(rmp_serde::encode::write(to, &None::<()>)?)
}

pub(crate) fn read_row(from: &mut dyn Read) -> StoreResult<Option<(Vec<u8>, Vec<u8>)>> {
    let row: Option<(String, String)> = rmp_serde::from_read(from)?;
    Ok(row.map(|(key, text)| (key.into(), text.into())))
}
