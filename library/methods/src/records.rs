//! How we store the header and the idempotency keys beside the user's data.
//!
//! The header, the position and each key that is in memory are a record each. A snapshot has the
//! same records as a checkpoint, but not the position, because each node has its own:
//!
//! ```text
//! length of the records: u64 | the records, in postcard | the snapshot of the user's state
//! ```

use crate::header::{Header, RULES, encode};
use crate::keys::Keys;
use crate::state::Records;
use little_raft_cluster::store::{Bytes, outdated};
use little_raft_cluster::{Position, StoreResult};
use std::io::{self, Read, Write};

/// The first byte of a record's key says what kind of record it is.
const HEADER: u8 = b'h';
const KEY: u8 = b'k';
const POSITION: u8 = b'p';

const LENGTH_BYTES: usize = size_of::<u64>();

pub(crate) const NOT_OURS: &str = "this is not a `#[replicated]` state";

/// The header's record begins with this line, which gives the format version of all the records.
/// The format version equals the version of the rules, so a release refuses a state whose rules are
/// too new for it. The header's key sorts first, so we check the version before we decode any other
/// record.
fn first_line(rules: u32) -> Vec<u8> {
    format!("little_raft_methods {rules}\n").into()
}

fn decode_header(record: &[u8]) -> StoreResult<Header> {
    let after_line = |rules| Some((rules, record.strip_prefix(&first_line(rules)[..])?));
    let unknown = || outdated("a later release of little_raft_methods wrote it");
    let (rules, bytes) = (1..=RULES).find_map(after_line).ok_or_else(unknown)?;
    let (header, rest) = postcard::take_from_bytes(bytes).map_err(corrupt)?;
    let seed = if rules > 1 { postcard::from_bytes(rest).map_err(corrupt)? } else { None };
    Ok(Header { rules, seed, ..header })
}

/// All that we add to the user's state.
#[derive(Clone)]
pub(crate) struct Own {
    pub(crate) header: Header,
    pub(crate) keys: Keys,
}

impl Own {
    pub(crate) fn new() -> Own {
        Own { header: Header::new(1), keys: Keys::default() }
    }

    /// Also returns the position, if the records have one.
    pub(crate) fn from_records(records: &Records) -> StoreResult<(Own, Option<Position>)> {
        let mut own = Own::new();
        let mut position = None;
        for (key, value) in records {
            match key.split_first() {
                Some((&HEADER, _)) => own.header = decode_header(value)?,
                Some((&KEY, name)) => {
                    let first = postcard::from_bytes(value).map_err(corrupt)?;
                    own.keys.insert(Bytes::copy_from_slice(name), first);
                }
                Some((&POSITION, _)) => position = Some(Position::from_bytes(value)?),
                _ => return Err(corrupt("a record has an unknown kind").into()),
            }
        }
        Ok((own, position))
    }

    fn to_records(&self) -> Records {
        let keys = self.keys.iter().map(|(name, first)| (key_of(name), encode(first)));
        keys.chain([self.header_record()]).collect()
    }

    /// What a checkpoint stores.
    pub(crate) fn for_checkpoint(&self, position: Option<Position>) -> Records {
        let mut records = self.to_records();
        records.extend(position.map(|position| (vec![POSITION], position.to_bytes())));
        records
    }

    fn header_record(&self) -> (Vec<u8>, Vec<u8>) {
        let Header { rules, seed, .. } = self.header;
        let seed = if rules > 1 { encode(&seed) } else { Vec::new() };
        (vec![HEADER], [first_line(rules), encode(&self.header), seed].concat())
    }

    /// Writes the beginning of a snapshot.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let records = encode(&self.to_records());
        to.write_all(&(records.len() as u64).to_le_bytes())?;
        to.write_all(&records)
    }

    /// Reads the beginning of a snapshot.
    pub(crate) fn read(from: &mut dyn Read) -> StoreResult<Own> {
        Ok(Own::find(from)?.map_err(|_| NOT_OURS)?)
    }

    /// Like [`read`](Self::read), but if the snapshot does not begin with our records, this returns the
    /// bytes that it has read.
    pub(crate) fn find(from: &mut dyn Read) -> StoreResult<Result<Own, Vec<u8>>> {
        let mut bytes = Vec::new();
        from.take(LENGTH_BYTES as u64).read_to_end(&mut bytes)?;
        let Some(length) = bytes.first_chunk() else { return Ok(Err(bytes)) };
        from.take(u64::from_le_bytes(*length)).read_to_end(&mut bytes)?;
        let records = postcard::from_bytes::<Records>(&bytes[LENGTH_BYTES..]).ok();
        match records.filter(|records| records.contains_key([HEADER].as_slice())) {
            Some(records) => Ok(Ok(Own::from_records(&records)?.0)),
            None => Ok(Err(bytes)),
        }
    }
}

fn key_of(name: &[u8]) -> Vec<u8> {
    [&[KEY], name].concat()
}

fn corrupt(reason: impl std::fmt::Display) -> io::Error {
    let text = format!("the node's records in the store are corrupt ({reason}): replace this node");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft_cluster::Error;

    #[test]
    fn records_of_a_later_format_make_a_node_outdated() {
        let header = first_line(RULES + 1);
        let records = Records::from([(vec![HEADER], header), (vec![KEY], Vec::new())]);
        let error = Own::from_records(&records).err().unwrap();
        assert!(matches!(error.downcast_ref(), Some(Error::Outdated(_))), "{error}");
    }
}
