//! Makes a state from one data directory alone, for a new cluster.

use crate::error::{Error, ErrorKind};
use crate::fsm::machine::Machine;
use crate::fsm::service::Service;
use crate::proto::log::NodeUpdate;
use little_raft::{Index, LogId};
use std::io::Read;

/// Loads the log's snapshot from `snapshot`, and applies all entries after it and before the index
/// `before`, committed or not. What other nodes had returned does not count. Returns the state and
/// its last index.
pub(crate) fn replay<S: Service>(
    log: &NodeUpdate, snapshot: &mut dyn Read, before: Index,
) -> Result<(Machine<S>, Index), Error> {
    let mut last = log.snapshot.as_ref().map_or(0, |snapshot| snapshot.last_included_index);
    if before <= last {
        let text =
            format!("the snapshot has the log up to index {last} already: name a later index");
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    let mut machine = if last == 0 { Machine::new() } else { Machine::load(last, snapshot)? };
    machine.is_trusted = true;
    for (index, entry) in (log.first..before).zip(&log.entries) {
        if index > last {
            let batch = entry.transitions.first().cloned().unwrap_or_default();
            machine.apply(LogId { term: entry.term, index }, &batch, drop)?;
            last = index;
        }
    }
    Ok((machine, last))
}
