//! What if the power were cut right now?
//!
//! A real power cut costs a cluster seconds, so a run can only have a few. An *audit* instead
//! copies what one would leave of a disk to a spare machine. There, the library has to start,
//! recover and read its backups with all that the original had promised by then.
//!
//! Some audits also damage the copy. Then the library may refuse it, but must not take it for less.

use crate::checks::history::{self, DONE, DURABLE, FOLLOWS_LOG, Floors, MISTAKES, Summary};
use crate::checks::logs::{self, Persisted};
use crate::checks::replicas::{self, ReplicaDir};
use crate::checks::rules::{self, QUORUM_RECOVERY, demand};
use crate::os::dice::{self, chance};
use crate::os::scheduler::{self, MachineID, NEVER, check, count, machine, trace};
use crate::os::volume::{SECTOR, Volume};
use crate::os::{self, disk, network};
use crate::scenario::{DATA, GroupID, STRANGER, Situation, group_name, is_stormy, scenario};
use crate::workload::clients::{Client, backup_path};
use crate::workload::database::{for_release, store_dir};
use crate::workload::ledger::{Ledger, ROTS_ON, Release};
use crate::workload::program::{self, CLUSTER, group_dir};
use little_raft::LogId;
use little_raft_cluster::Error;
use little_raft_cluster::backup::{Recovered, Recovery};
use little_raft_cluster::error::NotMemberReason;
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

thread_local! {
    static LAST_MACHINE: Cell<MachineID> = const { Cell::new(STRANGER) };
}

/// The copy of one replica.
struct Audit {
    original: MachineID,
    group: GroupID,
    dir: ReplicaDir,
    volume: Volume,
    persisted: Persisted,
    floors: Floors,
    /// Which release looks at the copy.
    is_new: bool,
}

/// Copies a machine's disk at once, and checks the copy in the background.
pub(crate) fn begin(original: MachineID) {
    begin_for(original, dice::within(0..scenario().groups));
}

pub(crate) fn begin_for(original: MachineID, group: GroupID) {
    // Until its replica has repaired the damage, an audit would rightly fail.
    if replicas::dir(group, original).is_damaged() {
        return;
    }
    let audit = Audit {
        original,
        group,
        dir: replicas::dir(group, original),
        volume: disk::with(original, |disk| disk.volume.after_power_cut()),
        persisted: logs::with(group, |it| it.persisted.get(&original).copied().unwrap_or_default()),
        floors: history::with(group, |it| it.floors.get(&original).copied().unwrap_or_default()),
        is_new: chance(0.75),
    };
    trace!("m{} gets what a power cut would leave of m{original}", LAST_MACHINE.get() + 1);
    run_on_spare(move || audit.run());
}

/// Copies the directories of some machines at once. If `recover` takes them for a quorum, it has to
/// find every command that was applied anywhere.
pub(crate) fn begin_recovery() {
    let group = dice::within(0..scenario().groups);
    // Nothing can tell an old copy from its original, so `recover` must not be given one.
    let is_original = |machine: &MachineID| !replicas::dir(group, *machine).is_idle_copy;
    let has_started = |machine: &MachineID| replicas::dir(group, *machine).id.is_some();
    let is_whole = |machine: &MachineID| !replicas::dir(group, *machine).is_damaged();
    let machines = scenario().machines().filter(is_original).filter(has_started).filter(is_whole);
    let machines = dice::sample(machines, 0.7);
    begin_recovery_from(machines, group);
}

pub(crate) fn begin_recovery_from(machines: Vec<MachineID>, group: GroupID) {
    let committed = logs::with(group, |logs| logs.last_committed());
    let (volume, dirs) = gather(&machines, group, Volume::after_power_cut);
    let applied = history::with(group, |history| history.applied);
    let must_succeed = are_healthy_quorum(&machines, group);
    let healthy = machines.iter().filter(|machine| !replicas::dir(group, **machine).is_rotten);
    let healthy = Vec::from_iter(healthy.copied().map(copy_of));
    run_on_spare(move || {
        disk::with(machine(), |disk| disk.volume = volume);
        match for_release!(true, recover(&dirs, Some(&healthy), group, Recovery::from_quorum())) {
            Ok((state, last)) => {
                check_recovered(group, state, last);
                demand!(last >= committed, QUORUM_RECOVERY, "{last:?} is before {committed:?}");
                check!(state.count >= applied, DURABLE, "{machines:?} lack some of {applied}");
            }
            Err(error) => {
                let is_too_few =
                    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound);
                let may_lack_stores = logs::with(group, |logs| logs.has_lost_a_store);
                check!((is_too_few && !must_succeed) || may_lack_stores, DURABLE, "{error}");
            }
        }
    });
}

fn are_healthy_quorum(machines: &[MachineID], group: GroupID) -> bool {
    let dirs = Vec::from_iter(machines.iter().map(|machine| replicas::dir(group, *machine)));
    let is_given = |id| dirs.iter().any(|dir| dir.id == Some(id));
    let memberships = logs::with(group, |logs| logs.possible_memberships());
    !is_stormy()
        && dirs.iter().all(|dir| dir.is_initialized && !dir.is_rotten && !dir.is_rolled_back)
        && !memberships.is_empty()
        && memberships.iter().all(|membership| membership.reached_by_quorum(is_given))
}

/// Recovers the first group from copies of all disks. `None` if that fails.
pub(crate) fn recover_from_all(recovery: Recovery) -> Option<Summary> {
    with_copies_of_all(move |dirs| {
        let result = for_release!(true, recover(dirs, None, 0, recovery));
        trace!("recovers {result:?}");
        result.ok().map(|(state, _)| state)
    })
}

/// Recovers the first group with a release that changes the state. Call this once a quorum has
/// agreed on the result of every command.
pub(crate) fn recover_with_bad_release() {
    with_copies_of_all(|dirs| {
        ROTS_ON.set(Some(machine()));
        let result = for_release!(true, recover(dirs, None, 0, Recovery::from_quorum()));
        if ROTS_ON.take().is_none() {
            count("recoveries with a bad release");
            check!(result.is_err(), MISTAKES, "we recover a state that no quorum has agreed on");
        }
        None
    });
}

/// Runs `recover` on a spare machine, which has copies of the first group's directories.
fn with_copies_of_all(
    recover: impl FnOnce(&[String]) -> Option<Summary> + 'static,
) -> Option<Summary> {
    let (volume, dirs) = gather(&Vec::from_iter(scenario().machines()), 0, Volume::clone);
    let recovered = Rc::new(Cell::new(None));
    let slot = recovered.clone();
    run_on_spare(move || {
        disk::with(machine(), |disk| disk.volume = volume);
        slot.set(recover(&dirs));
    });
    while Rc::strong_count(&recovered) > 1 {
        scheduler::sleep(scenario().election_timeout());
    }
    recovered.take()
}

/// Where a recovery finds the copy of this machine's directory.
pub(crate) fn copy_of(machine: MachineID) -> String {
    format!("/m{machine}")
}

/// Copies the directories and stores of these machines onto one volume, and returns their paths.
fn gather(
    machines: &[MachineID], group: GroupID, take_image: fn(&Volume) -> Volume,
) -> (Volume, Vec<String>) {
    let dirs = Vec::from_iter(machines.iter().copied().map(copy_of));
    let mut volume = Volume::default();
    for (machine, dir) in machines.iter().zip(&dirs) {
        let original = disk::with(*machine, |disk| take_image(&disk.volume));
        let copy = Path::new(dir).join("groups").join(group_name(group));
        volume.copy_from(&original, &group_dir(group), &copy).expect("the volume is empty");
        let copy = store_dir(Path::new(dir), group);
        volume.copy_from(&original, &store_dir(Path::new(DATA), group), &copy).expect("so is this");
    }
    (volume, dirs)
}

/// Recovers as an operator would. If the replicas have given `recover` a reason to refuse, we name
/// one of the `healthy` directories, and the result has to pass the same checks as any other.
fn recover_or_choose<S: Release>(
    dirs: &[String], healthy: &[String], group: GroupID, recovery: &Recovery, is_new: bool,
) -> io::Result<Recovered<S>> {
    let error = match S::recover(dirs, group, recovery.clone(), is_new) {
        Ok(recovered) => {
            rules::with(group, |evidence| evidence.check_undisputed(recovered.last));
            return Ok(recovered);
        }
        Err(error) => error,
    };
    let is_in_doubt = rules::with(group, |evidence| evidence.may_be_in_doubt());
    if error.kind() != ErrorKind::InvalidInput || !is_in_doubt {
        return Err(error);
    }
    let choose = |dir| S::recover(dirs, group, recovery.clone().with_state_of(dir), is_new).ok();
    let recovered = healthy.iter().find_map(choose).ok_or(error)?;
    count("recoveries that needed a choice");
    Ok(recovered)
}

/// With `healthy` directories, we [may choose](recover_or_choose) among them. Without, `recovery`
/// has the last word.
fn recover<S: Release>(
    dirs: &[String], healthy: Option<&[String]>, group: GroupID, recovery: Recovery,
) -> io::Result<(Summary, LogId)> {
    let recovered = match healthy {
        Some(healthy) => recover_or_choose::<S>(dirs, healthy, group, &recovery, true)?,
        None => S::recover(dirs, group, recovery, true)?,
    };
    let is_diverged =
        recovered.state.is_rotten() && scenario().situation == Some(Situation::BadRelease);
    check!(!is_diverged, FOLLOWS_LOG, "we recover a state that is known to have diverged");
    Ok((recovered.state.summary(), recovered.last))
}

fn check_recovered(group: GroupID, state: Summary, last: LogId) {
    rules::with(group, |evidence| evidence.check_recovered(last));
    if let Some(expected) = logs::with(group, |logs| logs.state_after(last)) {
        check!(state == expected, FOLLOWS_LOG, "we recover {state:?}, not {expected:?}");
    }
}

/// Runs an audit in the background, on a machine that reaches no other.
fn run_on_spare(audit: impl FnOnce() + 'static) {
    let spare = LAST_MACHINE.get() + 1;
    LAST_MACHINE.set(spare);
    for other in scenario().machines().chain([STRANGER]) {
        network::with(|wires| wires.link(spare, other).cut_until = NEVER);
    }
    scheduler::start_process(spare, move || {
        audit();
        os::kill(scheduler::process());
        disk::with(spare, |disk| disk.volume = Volume::default());
    });
}

impl Audit {
    fn run(mut self) {
        let is_damaged = chance(0.4) && self.damage().is_some();
        count(if is_damaged { "audits of damaged disks" } else { "audits" });
        disk::with(machine(), |disk| disk.volume = std::mem::take(&mut self.volume));
        logs::with(self.group, |logs| logs.persisted.insert(machine(), self.persisted));
        history::with(self.group, |history| *history.own_floors() = self.floors);
        // The old release may refuse what only the new one can read, but must not guess.
        let is_outdated = !self.is_new && history::with(self.group, |it| it.has_bonuses());
        for_release!(self.is_new, Audit::check(&self, is_damaged, is_outdated));
    }

    fn check<S: Release>(&self, is_damaged: bool, is_outdated: bool) {
        for result in [self.read_backup::<S>(), self.recover::<S>(), self.start::<S>(is_damaged)] {
            if let Err(error) = result {
                trace!("refuses: {error}");
                check!(is_damaged || is_outdated, DURABLE, "{error}");
            }
        }
    }

    fn read_backup<S: Release>(&self) -> io::Result<()> {
        let Some(floor) = self.floors.in_backup else { return Ok(()) };
        let state = S::read_backup(&backup_path(self.group), self.group, self.is_new)?.summary();
        history::with(self.group, |history| history.check_state(state));
        let is_recent = state.count >= floor;
        check!(is_recent, DONE, "{floor} were backed up, but we read {state:?}");
        Ok(())
    }

    fn recover<S: Release>(&self) -> io::Result<()> {
        let recovery = Recovery::accepting_loss();
        let dirs = [DATA.to_string()];
        let healthy: &[String] = if self.dir.is_rotten { &[] } else { &dirs };
        let result = recover_or_choose::<S>(&dirs, healthy, self.group, &recovery, self.is_new);
        let recovered = match result {
            Err(it) if it.kind() == ErrorKind::NotFound && self.floors.shown == 0 => return Ok(()),
            // It refuses a replica that has diverged.
            Err(it) if it.kind() == ErrorKind::InvalidInput && self.dir.is_rotten => return Ok(()),
            // Only a peer has the data of a store that we have deleted.
            Err(_) if logs::with(self.group, |logs| logs.has_lost_a_store) => return Ok(()),
            result => result?,
        };
        let state = recovered.state.summary();
        let last = recovered.last;
        let has_all = state.count >= self.floors.shown && last.index >= self.persisted.applied;
        check!(has_all, DURABLE, "we recover {state:?} at {last:?} after {:?}", self.floors);
        check_recovered(self.group, state, last);
        Ok(())
    }

    fn start<S: Release>(&self, is_damaged: bool) -> io::Result<()> {
        let address = network::name_of(self.original);
        if self.dir.is_initialized && chance(0.2) {
            let is_refused = program::open_host("another", &address).is_err();
            check!(is_refused, MISTAKES, "a directory was opened by another cluster");
        }
        let host = program::open_host(CLUSTER, &address)?;
        let typo = dice::one_of(["", ".", "..", "../g0", "g0/", "g 0", "g0\n", "G0"]);
        let open = || S::open(Ledger::wrong(self.group), self.is_new);
        let result = host.start(typo, scenario().config.clone(), open()?);
        let is_refused = result.is_err_and(|error| error.kind() == ErrorKind::InvalidInput);
        check!(is_refused, MISTAKES, "{typo:?} was taken for the name of a group");
        // As a sole initial member, it would start an empty group if it did not miss its data.
        let mut config = scenario().config.clone().bootstrapping();
        config.seeds = vec![address];
        // We stop the replica as soon as it has loaded, and a stop that runs out of time is an error.
        config.stop_timeout = Duration::from_secs(600);
        let handle = host.start(&group_name(self.group), config, open()?)?;
        let client = Client::new(handle, self.group, self.is_new);
        let result = client.read_stale(0);
        let has_returned = self.dir.may_return(self.group) && client.is_member();
        if self.dir.is_initialized && self.dir.id != Some(client.id()) && !has_returned {
            let is_noticed = is_damaged && result == Err(Error::NotMember(NotMemberReason::Lost));
            check!(is_noticed, DURABLE, "a replica has lost its identity, and reads {result:?}");
        }
        Ok(())
    }

    /// Does one of the things that the library claims to detect. `None` if it found no victim.
    fn damage(&mut self) -> Option<()> {
        let dir = group_dir(self.group);
        let within = if chance(0.7) { dir.as_path() } else { Path::new("/") };
        let files = self.volume.files(within).into_iter();
        let (path, file) = dice::any(files.filter(|(_, it)| !self.volume.bytes(*it).is_empty()))?;
        let offset = dice::within(0..self.volume.bytes(file).len());
        // An older snapshot may still be there, and will do.
        self.floors.in_snapshot = 0;
        let name = path.display();
        match dice::within(0..8) {
            0 => {
                trace!("{name} is deleted");
                self.allow_for_lost_end(&path);
                self.volume.remove(&path).ok()?;
            }
            1 => {
                trace!("{name} is cut off at byte {offset}");
                self.allow_for_lost_end(&path);
                self.volume.resize(file, offset);
            }
            2 | 3 => {
                let start = offset / SECTOR * SECTOR;
                trace!("{name} loses the sector at byte {start}");
                if !has_later_record(&self.volume.bytes(file)[start..]) {
                    self.allow_for_lost_end(&path);
                }
                self.volume.write(file, start, &[0; SECTOR]);
            }
            4 => self.mix_up_groups(&dir, &path)?,
            _ => {
                trace!("{name} has a flipped bit in byte {offset}");
                let byte = self.volume.bytes(file)[offset] ^ (1 << dice::within(0..8));
                self.volume.write(file, offset, &[byte]);
            }
        }
        Some(())
    }

    /// Replaces a file or the whole directory with another group's, or deletes the directory.
    fn mix_up_groups(&mut self, dir: &Path, path: &Path) -> Option<()> {
        let other = group_dir(dice::within(0..scenario().groups));
        trace!("{} is deleted, or mixed up with {}", dir.display(), other.display());
        if other == dir {
            return self.volume.remove(dir).ok();
        } else if path.extension().is_none() {
            return self.volume.link(dir, self.volume.find(&other).ok()?).ok();
        }
        let mut files = self.volume.files(&other).into_iter();
        let (_, file) = files.find(|(it, _)| it.extension() == path.extension())?;
        let is_zeroed = self.volume.bytes(file).iter().take(SECTOR).all(|byte| *byte == 0);
        if is_zeroed { None } else { self.volume.link(path, file).ok() }
    }

    /// If the newest segment loses its end, what remains is a valid log. The library can only tell
    /// that it ends before the entry in the file `applied`.
    fn allow_for_lost_end(&mut self, damaged: &Path) {
        let dir = group_dir(self.group);
        let mut paths = self.volume.files(&dir).into_iter().map(|(path, _)| path);
        let newest = paths.rfind(|path| path.extension().is_some_and(|it| it == "segment"));
        if newest.as_deref() == Some(damaged) {
            let bytes = self.volume.find(&dir.join("applied")).map(|it| self.volume.bytes(it));
            let text = String::from_utf8_lossy(bytes.unwrap_or_default());
            let applied = text.split(' ').next().and_then(|index| index.parse().ok());
            self.persisted = Persisted { applied: applied.unwrap_or(0), ..Persisted::default() };
            self.floors.shown = 0;
        }
    }
}

/// Whether a later sector of a segment belongs to a later record than the first one does.
/// `docs/formats.md` says where a sector has the number of its record.
fn has_later_record(sectors: &[u8]) -> bool {
    let number_of = |sector: &[u8; _]| sector[12..].first_chunk().copied().map(u64::from_le_bytes);
    let (sectors, _) = sectors.as_chunks::<SECTOR>();
    let mut numbers = sectors.iter().map(number_of);
    let first = numbers.next();
    numbers.max() > first
}
