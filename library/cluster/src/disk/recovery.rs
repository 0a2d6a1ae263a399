//! Gets the state out of a group that cannot run any more, so that it can found a new one.
//!
//! This is an election among directories (§5.4.1). Every committed entry is on a quorum, so the
//! most up-to-date log of any quorum has all of them.

use super::applied::AppliedNote;
use super::backup::decode;
use super::folder::{GroupDir, folder_path, read_seat};
use super::snapshots::SnapshotFiles;
use crate::entries::{Transition, last_entry};
use crate::error::End;
use crate::members::marks::Marks;
use crate::members::seat::{Binding, Seat};
use crate::net::tcp::check_group_name;
use crate::stack::with_large_stack;
use crate::state::State;
use little_raft::{LogId, LogUpdate, Membership};
use little_raft_disk::{Wal, check_owner};
use std::io::{self, ErrorKind};
use std::path::Path;

/// What [`recover`] has found.
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovered<S> {
    /// The state after the whole log.
    pub state: S,
    /// The last entry of that log.
    pub last: LogId,
}

/// The folder of one stopped replica.
struct Survivor {
    binding: Binding,
    dir: GroupDir,
    /// `None` if it has not received anything yet.
    log: Option<LogUpdate<Transition, ()>>,
    last: LogId,
    marks: Marks,
}

/// Rebuilds a group's state from the data directories of a quorum of its replicas, for when that
/// quorum has new addresses. The group must be stopped in each, but their other groups may run.
/// Copies will do, but only if their replicas have not run since. Nothing is changed.
///
/// The state has every write that was ever acknowledged, provided that the old group never runs
/// again. It may also have some whose callers were told that they had failed, because we cannot know
/// which of the last entries were committed. To go on with it, [erase](crate::Host::erase) the group
/// everywhere, and give the state to each founder along with
/// [`Config::restoring`](crate::Config::restoring).
///
/// # Errors
/// * [`ErrorKind::InvalidInput`] if the directories are no quorum, or belong to different groups.
/// * [`ErrorKind::NotFound`] if one of them lacks the group, or none has a state.
/// * [`ErrorKind::ResourceBusy`] if a replica is running.
/// * [`ErrorKind::InvalidData`] if files are damaged, or have a field or a variant that `S` lacks.
pub fn recover<S: State>(
    dirs: impl IntoIterator<Item = impl AsRef<Path>>, group: &str,
) -> io::Result<Recovered<S>> {
    let survivors = read_survivors(dirs, group)?;
    let newest = newest(&survivors, group)?;
    check_quorum(newest, &survivors)?;
    newest.rebuild()
}

/// Like [`recover`], but for when a quorum is lost for good. It takes the most up-to-date log of
/// however few directories, so **the state lacks any writes that only reached the others.**
///
/// # Errors
/// The same as for [`recover`], except that it needs no quorum.
pub fn recover_accepting_loss<S: State>(
    dirs: impl IntoIterator<Item = impl AsRef<Path>>, group: &str,
) -> io::Result<Recovered<S>> {
    newest(&read_survivors(dirs, group)?, group)?.rebuild()
}

fn read_survivors(
    dirs: impl IntoIterator<Item = impl AsRef<Path>>, group: &str,
) -> io::Result<Vec<Survivor>> {
    check_group_name(group)?;
    let mut survivors: Vec<Survivor> = Vec::new();
    for dir in dirs {
        let Some(survivor) = Survivor::read(dir.as_ref(), group)? else { continue };
        if let Some(first) = survivors.first()
            && first.binding.group != survivor.binding.group
        {
            let text = format!(
                "{} and {} come from different foundings of the group: leave one of them out",
                first.dir.path.display(),
                survivor.dir.path.display()
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        survivors.push(survivor);
    }
    Ok(survivors)
}

fn newest<'a>(survivors: &'a [Survivor], group: &str) -> io::Result<&'a Survivor> {
    survivors
        .iter()
        .max_by_key(|survivor| survivor.last)
        .ok_or_else(|| no_state(format!("the group {group}")))
}

fn check_quorum(newest: &Survivor, survivors: &[Survivor]) -> io::Result<()> {
    let Some(membership) = newest.membership() else { return Ok(()) };
    // A directory that was rolled back cannot vouch for what its replica has acknowledged.
    let is_present = |id| {
        survivors.iter().any(|Survivor { binding, last, .. }| {
            let mut marks = survivors.iter().filter_map(|witness| witness.marks.get(&id));
            let is_current = marks.all(|mark| binding.lineage.covers(*mark, last.index));
            binding.id == id && binding.end != Some(End::RolledBack) && is_current
        })
    };
    if membership.reached_by_quorum(is_present) {
        return Ok(());
    }
    let missing = membership.all_voters().into_iter().filter(|id| !is_present(*id));
    let missing = missing.filter_map(|id| newest.binding.addresses.get(&id));
    let text = format!(
        "these directories are no quorum, so they may lack acknowledged writes: add a current one \
         from {:?}, or use `recover_accepting_loss`",
        Vec::from_iter(missing)
    );
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}

impl Survivor {
    /// `None` if the folder is blank.
    fn read(dir: &Path, group: &str) -> io::Result<Option<Survivor>> {
        let folder = &folder_path(dir, group);
        // If we skipped a path that is only mistyped, we might skip the newest log.
        let seat = read_seat(folder, group)?.ok_or_else(|| no_state(folder.display()))?;
        let Seat::Bound(binding) = seat else { return Ok(None) };
        let dir = GroupDir::new(folder.into(), &binding);
        check_owner(folder, dir.identity)?;
        let log = Wal::<Transition, ()>::read(folder)?;
        let last = log.as_ref().map(last_entry).unwrap_or_default();
        let note = AppliedNote::read(folder);
        if note.applied > last {
            let text = format!(
                "{} has lost the end of its log: use another replica, or delete the file `applied` \
                 there to recover what is left",
                folder.display()
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        Ok(Some(Survivor { binding, dir, log, last, marks: note.marks }))
    }

    /// The latest membership in the log, committed or not (§6).
    fn membership(&self) -> Option<&Membership> {
        let log = self.log.as_ref()?;
        let mut memberships = log.entries.iter().filter_map(|entry| entry.membership.as_ref());
        Some(memberships.next_back().unwrap_or(&log.membership))
    }

    /// Loads the snapshot, and applies all entries after it.
    fn rebuild<S: State>(&self) -> io::Result<Recovered<S>> {
        let path = &self.dir.path;
        let log = self.log.as_ref().ok_or_else(|| no_state(path.display()))?;
        let snapshot = SnapshotFiles { dir: self.dir.clone() }.newest_in(log)?;
        let snapshot = snapshot.ok_or_else(|| no_state(path.display()))?;
        with_large_stack(|| {
            let mut state: S = decode(&snapshot.data.state_to_load(), S::UNCHECKED_FIELDS, path)?;
            let entries = log.entries.iter().skip(snapshot.last_included_index - log.base.index);
            for transition in entries.flat_map(|entry| entry.transitions.iter()) {
                match transition {
                    Transition::Noop => {}
                    Transition::Dissolve => break,
                    Transition::Command { command, .. } => {
                        state.apply(decode(command, S::UNCHECKED_FIELDS, path)?);
                    }
                }
            }
            Ok(Recovered { state, last: self.last })
        })?
    }
}

fn no_state(place: impl std::fmt::Display) -> io::Error {
    let text = format!("{place} has no state: check the paths, or use a backup");
    io::Error::new(ErrorKind::NotFound, text)
}
