//! The part of the replicated state that belongs to us rather than to the user.
//!
//! A snapshot contains all of it. The checkpoint of a durable state only writes what has changed
//! since the previous one, so we split it into records: one for each session, one for each
//! idempotency key, and a header.

use crate::codec::encoding::{FormatLine, encode};
use crate::fsm::keys::Keys;
use crate::fsm::migration::Attempt;
use crate::fsm::results::Results;
use crate::fsm::sessions::Sessions;
use crate::fsm::state::Records;
use crate::proto::log::{ClusterID, predecessors_after};
use little_raft::LogId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;

/// The first byte of a record's key says what kind of record it is.
const HEADER: u8 = b'h';
const SESSION: u8 = b's';
const KEY: u8 = b'k';

/// The header record begins with this line, which gives the format version of all the records. Its
/// key sorts first, so we check the version before we try to decode any of the others.
const FORMAT: FormatLine = FormatLine { line: "little_raft records 1\n", what: "a checkpoint" };

/// Identifies the state in a file. This is part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHeader {
    /// The cluster whose log produced this state.
    pub cluster: ClusterID,
    /// The clusters whose data that cluster has taken over, oldest first.
    pub(super) predecessors: Vec<ClusterID>,
    /// The last entry of that log which the state contains.
    pub last: LogId,
    /// The cluster time of that entry, in microseconds since 1970.
    pub time: u64,
    /// The cluster version. A program with a lower version cannot load the state.
    pub version: u32,
    /// The capabilities that every member's program has. Empty until the first leader has enabled
    /// them.
    pub(crate) enabled: BTreeSet<String>,
    pub(crate) migration: Option<Attempt>,
}

impl StateHeader {
    /// Whether this is a new or restored cluster that has not enabled any methods yet. Its data may
    /// still need a migration, so none of the user's reads must see it.
    pub(crate) fn is_new(&self) -> bool {
        self.enabled.is_empty()
    }

    /// The migration attempt that is waiting for the verdict of its trial, if any. No calls or
    /// timers run while there is one.
    pub(crate) fn pending_migration(&self) -> Option<&Attempt> {
        self.migration.as_ref().filter(|attempt| attempt.error.is_none())
    }

    /// The predecessors of a cluster that is restored from this state.
    pub(super) fn predecessors_after_restore(&self) -> Vec<ClusterID> {
        // A state that `pack` has made comes from no cluster, which its header records as 0.
        if self.cluster == 0 {
            return Vec::new();
        }
        predecessors_after(self.cluster, &self.predecessors)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct System {
    pub(super) header: StateHeader,
    pub(super) results: Results,
    pub(super) sessions: Sessions,
    pub(super) keys: Keys,
}

impl System {
    /// Starts recording changes for [`take_changes`](Self::take_changes). Everything that already
    /// exists counts as changed.
    pub(super) fn track_changes(&mut self) {
        self.sessions.track_changes();
        self.keys.track_changes();
    }

    /// Takes the records that have changed, and the keys of those that have been removed.
    pub(super) fn take_changes(&mut self) -> (Records, Vec<Vec<u8>>) {
        let mut header = FORMAT.bytes().to_vec();
        encode(&(&self.header, self.sessions.latest, &self.results), &mut header);
        let mut changed = Records::from([(vec![HEADER], header)]);
        let mut removed = Vec::new();
        let sessions = self.sessions.take_changes().map(|(id, value)| (SESSION, id, value));
        let keys = self.keys.take_changes().map(|(name, value)| (KEY, name, value));
        for (kind, name, value) in sessions.chain(keys) {
            let key = [&[kind], &name[..]].concat();
            match value {
                Some(value) => drop(changed.insert(key, value)),
                None => removed.push(key),
            }
        }
        (changed, removed)
    }

    /// Rebuilds the system state from the records that a durable state's checkpoints have stored.
    pub(super) fn from_records(records: Records) -> io::Result<System> {
        let mut system = System::default();
        for (key, value) in records {
            let read = match key.split_first() {
                Some((&HEADER, _)) => {
                    let mut value = &value[..];
                    FORMAT.read(&mut value).map_err(|error| {
                        io::Error::new(error.kind(), format!("cannot use the checkpoint: {error}"))
                    })?;
                    postcard::from_bytes(value).map(|(header, latest, results)| {
                        system.header = header;
                        system.sessions.latest = latest;
                        system.results = results;
                    })
                }
                Some((&SESSION, id)) => system.sessions.insert_record(id, &value),
                Some((&KEY, name)) => system.keys.insert_record(name, &value),
                _ => Err(postcard::Error::DeserializeBadEnum),
            };
            let text = "the node's records in the store are corrupt";
            read.map_err(|_| io::Error::new(io::ErrorKind::InvalidData, text))?;
        }
        Ok(system)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_a_newer_format_are_refused_as_such() {
        let header = b"little_raft records 2\n".to_vec();
        let records = Records::from([(vec![HEADER], header), (vec![SESSION], Vec::new())]);
        let error = System::from_records(records).unwrap_err().to_string();
        assert!(error.contains("format version 2"), "{error}");
    }

    #[test]
    fn a_cluster_that_is_founded_from_a_packed_state_has_no_predecessor() {
        assert!(StateHeader::default().predecessors_after_restore().is_empty());
        assert_eq!(
            StateHeader { cluster: 7, ..StateHeader::default() }.predecessors_after_restore(),
            [7]
        );
    }
}
