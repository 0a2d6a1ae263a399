//! Rebuilds a state from a single data directory, so that a new cluster can start from it.

use crate::error::{Error, ErrorKind};
use crate::fsm::machine::Machine;
use crate::fsm::program::Program;
use crate::fsm::snapshot::Import;
use crate::proto::log::{Batch, Command, NodeUpdate};
use little_raft::{Index, LogId};
use std::io::Read;
use std::path::Path;

/// Applies all entries of a log before the index `before`, whether or not they are committed, and
/// regardless of the results that other nodes got for them.
///
/// We start from the state in `dir`, or from the log's `snapshot` if that is newer. In the second
/// case, a durable state is imported into `new_dir`.
pub fn replay(
    program: &Program, log: &NodeUpdate, before: Index, dir: &Path, new_dir: &Path,
    snapshot: &mut dyn Read,
) -> Result<Machine, Error> {
    if was_applied_by_quorum(log, before) {
        let text = format!(
            "a quorum has already applied entry {before}, so leaving it out would lose acknowledged \
             writes. If it kills the nodes now, give them more memory, or run the program that they \
             had then"
        );
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    let mut machine = Machine::open(program, dir)?;
    if machine.position().is_foreign_to(log) {
        let text = "the log and the directory `state` belong to different clusters: use another \
                    node's data directory";
        return Err(Error::new(ErrorKind::Corrupt, text));
    }
    if let Some(newer) = log.snapshot.as_ref().filter(|it| it.last().index > machine.last().index) {
        let lost = || Error::new(ErrorKind::Corrupt, "the state is missing, or older than the log");
        machine =
            Machine::import(program, &Import::of(newer).ok_or_else(lost)?, new_dir, snapshot)?;
    }
    let first = machine.last().index + 1;
    if before < first {
        let text = format!(
            "the state already contains all entries before index {first}: choose a later index"
        );
        return Err(Error::new(ErrorKind::InvalidConfig, text));
    }
    machine.is_trusted = true;
    for (index, entry) in (log.first..before).zip(&log.entries) {
        if index >= first {
            let batch = entry.transitions.first().cloned().unwrap_or_default();
            machine.apply(LogId { term: entry.term, index }, &batch, drop)?;
        }
    }
    machine.checkpoint()?;
    Ok(machine)
}

/// Whether the log proves that a quorum has applied the entry at `index`, because the divergence
/// check has confirmed their results up to there.
fn was_applied_by_quorum(log: &NodeUpdate, index: Index) -> bool {
    let batches = log.entries.iter().flat_map(|entry| entry.transitions.iter());
    batches.flat_map(Batch::commands).any(|bytes| match Command::read(bytes) {
        Ok((Command::Confirm(digest), _)) => digest.index >= index,
        _ => false,
    })
}
