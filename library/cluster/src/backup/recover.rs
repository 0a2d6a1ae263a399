//! Gets the state out of a group that cannot run any more, to bootstrap a new group from it.
//!
//! This is an election among directories (§5.4.1). Every committed entry is on a quorum, so the
//! most up-to-date log of any quorum has every committed entry, or has compacted it.
//!
//! The logs also hold the results of the consistency check, and nobody will compare our state with
//! another one afterwards. So we refuse if the replicas were in dispute, and we compare our state
//! with the latest agreed digest as the replay passes it.

use super::file::{unreadable, write_store};
use super::header::Origin;
use super::target::BackupTarget;
use crate::api::address::check_group_name;
use crate::api::dyn_store::DynStore;
use crate::api::error::{Error, FenceReason, StoreResult, to_io};
use crate::api::exemptions::are_comparable;
use crate::api::progress::Meters;
use crate::api::scan::Order;
use crate::api::store::{Owner, Position, Store};
use crate::protocol::check::{CheckResult, Finding, Hashing};
use crate::protocol::commands::queued_size;
use crate::protocol::entry::{Transition, contains, last_entry};
use crate::protocol::meta::{MemberMeta, ReplicaMeta};
use crate::protocol::snapshot::SnapshotData;
use crate::storage::applied::{AppliedFile, AppliedRecord};
use crate::storage::crash_marker::{CommandPlace, CrashMarker};
use crate::storage::deleter::Deleter;
use crate::storage::group_dir::{LogDir, group_path, read_meta};
use crate::storage::snapshot_files::SnapshotFiles;
use crate::storage::wal::identity::check_owner;
use crate::storage::wal::log::Wal;
use crate::util::stack::with_large_stack;
use little_raft::{Entry, Index, LogId, LogUpdate, Membership, Snapshot};
use std::io::{self, ErrorKind, Read};
use std::mem::take;
use std::path::{Path, PathBuf};
use std::ptr;

/// We commit about this much of the log at a time. The value is arbitrary.
const BATCH_BYTES: usize = 1 << 20;

/// A whole log as it is stored, without the bytes of its snapshot.
type Log = LogUpdate<Transition, ()>;

/// The result of [`recover`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovered<S> {
    /// The state after the whole log.
    pub state: S,
    /// The last entry of the log that was applied.
    pub last: LogId,
    origin: Origin,
}

impl<S: Store> Recovered<S> {
    /// Writes the state to a file, as a backup of the group that it was recovered from.
    ///
    /// # Errors
    /// As for [`Handle::write_backup`](crate::Handle::write_backup).
    pub fn write_backup(&self, file: impl AsRef<Path>) -> io::Result<()> {
        self.write_backup_to(BackupTarget::create(file)?)
    }

    /// Not part of the public API. The commands of kv and `little_raft_admin` use this.
    #[doc(hidden)]
    pub fn write_backup_to(&self, target: BackupTarget) -> io::Result<()> {
        write_store(target, &self.state, self.origin)
    }
}

/// Which writes [`recover`] may give up, and whose state it uses.
///
/// ```
/// let recovery = little_raft_cluster::backup::Recovery::from_quorum().before_fatal_command();
/// ```
#[derive(Clone, Debug)]
pub struct Recovery {
    needs_quorum: bool,
    stops_at_fatal_command: bool,
    state_dir: Option<PathBuf>,
}

impl Recovery {
    /// Needs the directories of a quorum, and keeps every write that was ever acknowledged. Use it
    /// if a quorum has survived, but its replicas have new addresses.
    pub fn from_quorum() -> Recovery {
        Recovery { needs_quorum: true, stops_at_fatal_command: false, state_dir: None }
    }

    /// For when a quorum is lost for good. Recovery takes the most up-to-date log among the
    /// directories, however few there are, so **the state lacks any writes that only reached the
    /// other replicas.**
    pub fn accepting_loss() -> Recovery {
        Recovery { needs_quorum: false, ..Recovery::from_quorum() }
    }

    /// Leaves out a [command that kills every replica](crate::backup::Inspection::fatal_command),
    /// along with all later commands. If no replica has ever got past the fatal command, none of
    /// these commands was acknowledged. We refuse if a directory shows that its replica may have
    /// got past it, so pass every directory that you have.
    #[must_use]
    pub fn before_fatal_command(self) -> Recovery {
        Recovery { stops_at_fatal_command: true, ..self }
    }

    /// Uses the state in `dir`, **even if that state has [diverged](Error::Diverged),** and never
    /// falls back to another directory. `dir` must be spelled like one of the directories that you
    /// give to [`recover`]. The rest of the log is applied as usual, but we don't compare the
    /// result with any digest.
    ///
    /// This is for a group without a healthy member, for replicas in a dispute, and for a replica
    /// that is right although the others have outvoted it. The result may contradict answers that
    /// callers have received.
    #[must_use]
    pub fn with_state_of(self, dir: impl Into<PathBuf>) -> Recovery {
        Recovery { state_dir: Some(dir.into()), ..self }
    }
}

/// What we have read from the directory of one stopped replica.
pub(super) struct Survivor {
    /// The host's directory, as the user has named it.
    host_dir: PathBuf,
    pub(super) member_meta: MemberMeta,
    dir: LogDir,
    /// `None` if the replica has not received anything yet.
    log: Option<Log>,
    pub(super) last: LogId,
    pub(super) applied_record: AppliedRecord,
    pub(super) fatal_command: Option<CommandPlace>,
}

/// Rebuilds a group's state from the data directories of its replicas, for when the group cannot
/// run any more. The group must be stopped in each directory, but the hosts' other groups may run.
/// Copies will do, but only if their replicas have not run since. The logs are not changed.
///
/// `open` gets one of the directories, and returns the store that goes with it. If that store
/// does not fit the log, we try another directory. If `open` fails, so does this call, and you can
/// [choose another directory](Recovery::with_state_of). We use the log of a replica that has
/// [diverged](Error::Diverged), but not its state, unless you choose it.
///
/// You also have to choose if the replicas' states differed and no quorum has agreed since, or if
/// our replay misses the latest digest that a quorum has agreed on. Run the build that the group ran
/// last, because no digest covers the last few seconds of the log.
///
/// For a [`State`](crate::State), `open` may return any value. **We apply the rest of the log to the
/// store that we get,** so if the store keeps a position, its old replica can no longer use it. Give
/// us a copy if you may want to go back.
///
/// With a quorum, the state has every write that was ever acknowledged, provided that the old group
/// never runs again. It may also have some writes whose callers were told that they had failed,
/// because we cannot know which of the last entries were committed. To continue from the recovered
/// state, [erase](crate::Host::erase) the group everywhere, and give the state to each initial
/// member along with [`Config::restoring`](crate::Config::restoring).
///
/// # Errors
/// * [`ErrorKind::InvalidInput`] if the directories don't meet the demands of `recovery`, belong to
///   different groups, or if you have to choose a state.
/// * [`ErrorKind::NotFound`] if one of the directories lacks the group, or none has a state.
/// * [`ErrorKind::ResourceBusy`] if a replica is running.
/// * [`ErrorKind::InvalidData`] if files are damaged, or have a field or a variant that `S` lacks.
/// * Any error of the store. The call is always safe to repeat.
pub fn recover<S: Store>(
    dirs: impl IntoIterator<Item = impl AsRef<Path>>, group: &str, recovery: Recovery,
    mut open: impl FnMut(&Path) -> StoreResult<S>,
) -> io::Result<Recovered<S>> {
    let dirs = Vec::from_iter(dirs.into_iter().map(|dir| dir.as_ref().to_path_buf()));
    let survivors = read_survivors(&dirs, group)?;
    let winner = elect(&survivors, group, &recovery)?;
    let fatal = find_fatal_command(&survivors, &recovery)?;
    let origin = Origin::of(winner.member_meta.group, winner.member_meta.is_upgraded);
    if let Some(dir) = &recovery.state_dir {
        let refuse =
            |reason| io::Error::new(ErrorKind::InvalidInput, format!("{} {reason}", dir.display()));
        let source = survivors.iter().find(|survivor| survivor.host_dir == *dir);
        let source = source.ok_or_else(|| {
            refuse("has no data, or is not in the list of directories with the same spelling")
        })?;
        let mut state = open(dir).map_err(to_io)?;
        if winner.rebuild(&survivors, source, &source.snapshot()?, fatal, None, &mut state)? {
            return Ok(Recovered { state, origin, last: winner.last });
        }
        return Err(refuse(
            "has lost its state, or lacks entries that the other replicas have deleted. In the \
             latter case, you can recover from that directory alone, which loses the later writes",
        ));
    }
    let agreed = find_agreement(&survivors)?;
    // The winner's own store may have been deleted, or may have diverged.
    let others = survivors.iter().filter(|survivor| !ptr::eq(*survivor, winner));
    for source in [winner].into_iter().chain(others).filter(|it| !it.has_diverged()) {
        let snapshot = match source.snapshot() {
            Err(_) if !ptr::eq(source, winner) => continue,
            result => result?,
        };
        let mut state = open(&source.host_dir).map_err(to_io)?;
        if winner.rebuild(&survivors, source, &snapshot, fatal, agreed, &mut state)? {
            return Ok(Recovered { state, origin, last: winner.last });
        }
    }
    if winner.has_diverged() {
        let text = format!(
            "the state in {} has diverged: add the directory of a healthy replica, or start the \
             diverged replica with the previous build first. As a last resort, `--use-state-of` \
             uses a diverged state",
            winner.host_dir.display()
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, text));
    }
    Err(winner.no_snapshot())
}

fn read_survivors(dirs: &[PathBuf], group: &str) -> io::Result<Vec<Survivor>> {
    check_group_name(group)?;
    let mut survivors: Vec<Survivor> = Vec::new();
    for dir in dirs {
        let Some(survivor) = Survivor::read(dir, group)? else { continue };
        if let Some(first) = survivors.first()
            && first.member_meta.group != survivor.member_meta.group
        {
            let text = format!(
                "{} and {} belong to different groups of the same name: leave one of these \
                 directories out",
                first.dir.path.display(),
                survivor.dir.path.display()
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        survivors.push(survivor);
    }
    Ok(survivors)
}

fn elect<'a>(
    survivors: &'a [Survivor], group: &str, recovery: &Recovery,
) -> io::Result<&'a Survivor> {
    // A repeated call has to pick the same survivor, whatever the order of its directories.
    let newest = survivors.iter().max_by_key(|survivor| (survivor.last, survivor.member_meta.id));
    let newest = newest.ok_or_else(|| no_state(format!("the group {group}")))?;
    if recovery.needs_quorum {
        check_quorum(newest, survivors)?;
    }
    Ok(newest)
}

/// Returns the latest consistency check on which a quorum agreed, and fails if a later check ended
/// in a dispute. A check's result is a log entry about an earlier entry, which is committed. So the
/// result is true even if its own entry was never committed, and any survivor's log will do.
fn find_agreement(survivors: &[Survivor]) -> io::Result<Option<CheckResult>> {
    let latest = survivors.iter().filter_map(Survivor::verdict).max_by_key(|result| result.round);
    if let Some(CheckResult { round, finding: Finding::Disputed, .. }) = latest {
        let text = format!(
            "the replicas had different states at log index {round}, and no quorum has agreed \
             since: name the directory that you trust with `--use-state-of`"
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(latest)
}

/// The last consistency check that ended in an agreement or a dispute. We skip the other findings,
/// because they don't settle a dispute: the replica that differs may just have been down.
fn last_verdict(entries: &[Entry<Transition>]) -> Option<CheckResult> {
    let transitions = entries.iter().flat_map(|entry| entry.transitions.iter());
    transitions.rev().find_map(|transition| {
        let Transition::VerifyHash(result) = transition else { return None };
        matches!(result.finding, Finding::Agreed(_) | Finding::Disputed).then_some(*result)
    })
}

/// Whether a store at `position` still has the state that was hashed in an earlier `round`.
fn is_unchanged_since(log: &Log, round: Index, position: Position) -> bool {
    let Some(skipped) = round.checked_sub(log.base.index) else { return false };
    let Some(count) = position.last.index.checked_sub(round) else { return false };
    let between = log.entries.iter().skip(skipped).take(count);
    let transitions = between.flat_map(|entry| entry.transitions.iter());
    position.commands == 0 && transitions.flat_map(Transition::commands).next().is_none()
}

/// Fails if the store's digest differs from the agreed digest. Passes if the store has no digest
/// that can be compared with it.
fn compare(store: &dyn DynStore, agreed: CheckResult) -> io::Result<()> {
    let Finding::Agreed(expected) = agreed.finding else { return Ok(()) };
    let digest = if store.is_value() && agreed.hashing == Hashing::Direct {
        store.hash_against(expected, Order::Ignored)?.map(|scanned| scanned.digest.in_any_order)
    } else {
        store.digest_or_scan()?
    };
    if digest.is_some_and(|digest| digest != expected && are_comparable(digest, expected)) {
        let text = format!(
            "the recovered state differs from the one that a quorum agreed on at log index {}: \
             use the build that the group ran last, or name the directory that you trust with \
             `--use-state-of`",
            agreed.round
        );
        return Err(io::Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(())
}

/// Makes `log` reach back to the entry `start` if possible, with the entries that the survivors still
/// have on disk. A replica that has diverged takes no snapshots, so its state is often older than all
/// logs but its own. Two logs that share an entry are identical up to that entry (§5.3).
fn extend_backwards(mut log: Log, start: LogId, survivors: &[Survivor]) -> io::Result<Log> {
    if contains(&log, start) {
        return Ok(log);
    }
    let read = |survivor: &Survivor| Wal::<Transition, ()>::read_with_compacted(&survivor.dir.path);
    let others = survivors.iter().map(read).collect::<io::Result<Vec<_>>>()?;
    while let Some((base, older)) = others.iter().find_map(|(base, entries)| {
        let older = entries.get(..log.base.index.checked_sub(base.index)?)?;
        (older.last()?.term == log.base.term).then_some((*base, older))
    }) {
        log.entries.splice(..0, older.iter().cloned());
        log.base = base;
        log.first = base.index + 1;
    }
    Ok(log)
}

/// Returns the command to stop at, if `recovery` wants one.
fn find_fatal_command<'a>(
    survivors: &'a [Survivor], recovery: &Recovery,
) -> io::Result<Option<&'a CommandPlace>> {
    if !recovery.stops_at_fatal_command {
        return Ok(None);
    }
    // Once the other replicas crash at each start, the last replica may never learn that the fatal
    // command is committed. So a replica need not name the command.
    let is_not_past = |survivor: &Survivor, fatal: &CommandPlace| {
        survivor.applied_record.survived < fatal.index
            && survivor.fatal_command.as_ref().is_none_or(|it| it == fatal)
    };
    if let Some(fatal) = survivors.iter().find_map(|survivor| survivor.fatal_command.as_ref())
        && survivors.iter().all(|survivor| is_not_past(survivor, fatal))
    {
        return Ok(Some(fatal));
    }
    let findings = Vec::from_iter(survivors.iter().map(|survivor| {
        let named =
            survivor.fatal_command.as_ref().map_or("none".into(), |command| command.to_string());
        let survived = survivor.applied_record.survived;
        format!("{} names {named}, and has survived entry {survived}", survivor.host_dir.display())
    }));
    let text = format!(
        "the replicas don't agree on a fatal command ({}). A replica only identifies the command \
         at its second crash, so start the replicas again. But if any replica has ever got past \
         that command, later writes may have been acknowledged, so give the replicas more memory \
         or the previous release instead",
        findings.join("; ")
    );
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}

fn check_quorum(newest: &Survivor, survivors: &[Survivor]) -> io::Result<()> {
    let Some(membership) = newest.membership() else { return Ok(()) };
    // A directory that was rolled back cannot vouch for what its replica has acknowledged.
    let is_present = |id| {
        survivors.iter().any(|Survivor { member_meta, last, .. }| {
            let mut marks = survivors.iter().filter_map(|peer| peer.applied_record.marks.get(&id));
            let is_current = marks.all(|mark| member_meta.incarnations.covers(*mark, last.index));
            member_meta.id == id
                && member_meta.fenced != Some(FenceReason::RolledBack)
                && is_current
        })
    };
    if membership.reached_by_quorum(is_present) {
        return Ok(());
    }
    let missing = membership.all_voters().into_iter().filter(|id| !is_present(*id));
    let missing = missing.filter_map(|id| newest.member_meta.addresses.get(&id));
    let text = format!(
        "these directories are not a quorum, so they may lack acknowledged writes: add a current \
         directory from {:?}, or accept the loss with `--accept-loss`",
        Vec::from_iter(missing)
    );
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}

impl Survivor {
    /// `None` if the replica has never been a member.
    pub(super) fn read(dir: &Path, group: &str) -> io::Result<Option<Survivor>> {
        let group_dir = &group_path(dir, group);
        // If we skipped a path that is only mistyped, we might skip the newest log.
        let meta = read_meta(group_dir, group)?.ok_or_else(|| no_state(group_dir.display()))?;
        let ReplicaMeta::Initialized(member_meta) = meta else { return Ok(None) };
        let host_dir = dir.into();
        let dir = LogDir::new(group_dir.into(), &member_meta);
        check_owner(group_dir, dir.identity)?;
        let log = Wal::<Transition, ()>::read(group_dir)?;
        let last = log.as_ref().map(last_entry).unwrap_or_default();
        let applied_record = AppliedFile::read(group_dir);
        if applied_record.applied > last {
            let text = format!(
                "{} has lost the end of its log: use another replica, or delete the file `applied` \
                 there to recover what is left",
                group_dir.display()
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        let fatal_command = CrashMarker::read(group_dir);
        Ok(Some(Survivor { host_dir, member_meta, dir, log, last, applied_record, fatal_command }))
    }

    /// The latest membership in the log, committed or not (§6).
    pub(super) fn membership(&self) -> Option<&Membership> {
        let log = self.log.as_ref()?;
        let mut memberships = log.entries.iter().filter_map(|entry| entry.membership.as_ref());
        Some(memberships.next_back().unwrap_or(&log.membership))
    }

    fn log(&self) -> io::Result<&Log> {
        self.log.as_ref().ok_or_else(|| no_state(self.dir.path.display()))
    }

    pub(super) fn snapshot(&self) -> io::Result<Snapshot<SnapshotData>> {
        let files = SnapshotFiles::new(self.dir.clone(), Deleter::default());
        let snapshot = files.newest_in(self.log()?)?;
        snapshot.ok_or_else(|| no_state(self.dir.path.display()))
    }

    fn no_snapshot(&self) -> io::Error {
        let text = format!(
            "{} has lost its snapshot, or the store does not match its log: use another replica",
            self.dir.path.display()
        );
        io::Error::new(ErrorKind::InvalidData, text)
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.member_meta.check.diverged_at.is_some()
    }

    /// This replica's [`last_verdict`]. A busy group compacts its log between two checks, so we may
    /// have to search the compacted entries that are still on disk. Those entries are optional, so
    /// we ignore any error in reading them.
    fn verdict(&self) -> Option<CheckResult> {
        last_verdict(&self.log.as_ref()?.entries).or_else(|| {
            let (_, entries) = Wal::<Transition, ()>::read_with_compacted(&self.dir.path).ok()?;
            last_verdict(&entries)
        })
    }

    /// Brings the store of `source` to the end of our log. Returns false if the `survivors` lack the
    /// entries that follow that store, and also those that follow the `snapshot` of `source`.
    fn rebuild(
        &self, survivors: &[Survivor], source: &Survivor, snapshot: &Snapshot<SnapshotData>,
        fatal: Option<&CommandPlace>, agreed: Option<CheckResult>, store: &mut dyn DynStore,
    ) -> io::Result<bool> {
        // Right after a bootstrap from a backup, the store has no position in the group yet.
        let position = store.position()?.filter(|position| position.is_in_group());
        if position.is_some_and(|it| it.owner.group != self.member_meta.owner().group) {
            let text =
                format!("the store of {} belongs to another group", source.host_dir.display());
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let owners = [source.member_meta.owner(), self.recovery_owner()];
        let position = position.filter(|it| owners.contains(&it.owner));
        if position.is_some_and(|it| it.is_beyond(self.last)) {
            let dir = self.host_dir.display();
            let text = format!("{dir} is older than its store: use the current directory");
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        let log = &extend_backwards(self.log()?.clone(), snapshot.last(), survivors)?;
        let position = position.filter(|it| it.continues(log, snapshot.last()));
        let has_snapshot = snapshot.data.has_bytes() && contains(log, snapshot.last());
        if position.is_none() && !has_snapshot {
            return Ok(false);
        }
        let result = with_large_stack(|| {
            let owner = self.recovery_owner();
            if position.is_none() {
                let restore = |from: &mut dyn Read| store.restore_for(owner, from);
                snapshot.data.restore(&Meters::default(), "use another replica", restore)?;
            }
            let start = position.unwrap_or(Position::after(owner, snapshot.last()));
            // If the state changed on its way through the snapshot, it can only match a digest that
            // was also computed after encoding and decoding.
            let is_lossy = store.is_value() && snapshot.data.has_loss_mark()?;
            let agreed = agreed.filter(|it| !is_lossy || it.hashing == Hashing::AfterRoundTrip);
            if let Some(agreed) = agreed.filter(|it| is_unchanged_since(log, it.round, start)) {
                compare(store, agreed)?;
            }
            self.apply_after(log, start, fatal, agreed, store).map(|()| true)
        })?;
        result.map_err(|error| match Error::inside(&error) {
            Some(Error::Outdated(reason)) => unreadable(reason, &self.dir.path),
            // We reword this error, because its usual advice only suits a running replica.
            Some(Error::DataDiffers(cause)) => io::Error::other(format!(
                "the store of {} fails on its data: {cause}. Name another directory with \
                 `--use-state-of`, or repair the data in a copy of this one, and recover from that",
                source.host_dir.display()
            )),
            _ => error,
        })
    }

    /// The owner of a recovered store. We apply entries that may not be committed, so the old
    /// replica must not mistake the recovered store for its own.
    fn recovery_owner(&self) -> Owner {
        let own = self.member_meta.owner();
        Owner { replica: !own.replica, ..own }
    }

    fn apply_after(
        &self, log: &Log, applied: Position, fatal: Option<&CommandPlace>,
        agreed: Option<CheckResult>, store: &mut dyn DynStore,
    ) -> io::Result<()> {
        let owner = self.recovery_owner();
        let entries = log.entries.iter().skip(applied.last.index - log.base.index);
        let mut batch = Vec::new();
        let mut bytes = 0;
        'log: for (index, entry) in (applied.last.index + 1..).zip(entries) {
            let commands = entry.transitions.iter().flat_map(Transition::commands);
            for (number, command) in (1..).zip(commands) {
                if fatal.is_some_and(|it| (it.index, it.number) == (index, number)) {
                    break 'log;
                }
                if (index, number) > (applied.last.index + 1, applied.commands) {
                    bytes += queued_size(&command);
                    batch.push((command, entry.term));
                }
            }
            let agreed_here = agreed.filter(|it| it.round == index);
            if bytes >= BATCH_BYTES || agreed_here.is_some() {
                let position = Position::after(owner, LogId { term: entry.term, index });
                store.apply_all(&take(&mut batch), position, &mut drop)?;
                bytes = 0;
            }
            if let Some(agreed) = agreed_here {
                compare(store, agreed)?;
            }
        }
        store.apply_all(&batch, Position::after(owner, self.last), &mut drop)?;
        store.sync()
    }
}

fn no_state(place: impl std::fmt::Display) -> io::Error {
    let text = format!("{place} has no state: check the paths, or use a backup");
    io::Error::new(ErrorKind::NotFound, text)
}
