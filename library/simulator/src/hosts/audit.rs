//! What if the power were cut right now?
//!
//! A real power cut costs a cluster seconds, so a run can only have a few. An *audit* instead
//! copies what one would leave of a disk to a spare machine. There, the library has to start,
//! recover and read its backups with all that the original had promised by then.
//!
//! Some audits also damage the copy. Then the library may refuse it, but must not take it for less.

use super::clients::{Client, backup_path};
use super::history::{self, DONE, DURABLE, FOLLOWS_LOG, Floors, MISTAKES};
use super::ledger::{Ledger, New, Old, Release};
use super::logs::{self, Persisted};
use super::os::dice::{self, chance};
use super::os::scheduler::{self, MachineID, NEVER, check, count, machine, trace};
use super::os::volume::{SECTOR, Volume};
use super::os::{self, disk, network};
use super::program::{self, DATA};
use super::scenario::{GroupID, STRANGER, group_name, scenario};
use little_raft_cluster::{Host, read_backup, recover};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

thread_local! {
    static LAST_MACHINE: Cell<MachineID> = const { Cell::new(STRANGER) };
}

/// The copy of one replica.
struct Audit {
    original: MachineID,
    group: GroupID,
    /// Whether the original had started this group.
    has_group: bool,
    volume: Volume,
    persisted: Persisted,
    floors: Floors,
}

pub(super) fn group_dir(group: GroupID) -> PathBuf {
    Path::new(DATA).join("groups").join(group_name(group))
}

/// Copies a machine's disk at once, and checks the copy in the background.
pub(super) fn begin(original: MachineID) {
    if !program::with(original, |machine| machine.is_created) {
        return;
    }
    let group = dice::within(0..scenario().groups);
    let audit = Audit {
        original,
        group,
        has_group: program::with(original, |machine| machine.groups.contains(&group)),
        volume: disk::with(original, |disk| disk.volume.after_power_cut()),
        persisted: logs::with(group, |it| it.persisted.get(&original).copied().unwrap_or_default()),
        floors: history::with(group, |it| it.floors.get(&original).copied().unwrap_or_default()),
    };
    let copy = LAST_MACHINE.get() + 1;
    LAST_MACHINE.set(copy);
    for other in scenario().machines().chain([STRANGER]) {
        network::with(|wires| wires.link(copy, other).cut_until = NEVER);
    }
    trace!("m{copy} gets what a power cut would leave of m{original}");
    scheduler::start_process(copy, move || {
        audit.run();
        os::kill(scheduler::process());
        disk::with(copy, |disk| disk.volume = Volume::default());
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
        if chance(0.25) {
            self.check::<Old>(is_damaged || history::with(self.group, |it| it.has_bonuses()));
        } else {
            self.check::<New>(is_damaged);
        }
    }

    fn check<S: Release>(&self, may_refuse: bool) {
        for result in [self.read_backup::<S>(), self.recover::<S>(), self.start::<S>()] {
            if let Err(error) = result {
                trace!("refuses: {error}");
                program::check_no_panic(&error);
                check!(may_refuse, DURABLE, "{error}");
            }
        }
    }

    fn read_backup<S: Release>(&self) -> io::Result<()> {
        let Some(floor) = self.floors.in_backup else { return Ok(()) };
        let state = read_backup::<S>(backup_path(self.group))?.summary();
        history::with(self.group, |history| history.check_state(state));
        let is_recent = state.count >= floor;
        check!(is_recent, DONE, "{floor} were backed up, but we read {state:?}");
        Ok(())
    }

    fn recover<S: Release>(&self) -> io::Result<()> {
        let recovered = match recover::<S>(DATA, &group_name(self.group)) {
            Err(it) if it.kind() == ErrorKind::NotFound && self.floors.shown == 0 => return Ok(()),
            result => result?,
        };
        let state = recovered.state.summary();
        let last = recovered.last;
        let has_all = state.count >= self.floors.shown && last.index >= self.persisted.applied;
        check!(has_all, DURABLE, "we recover {state:?} at {last:?} after {:?}", self.floors);
        if let Some(expected) = logs::with(self.group, |logs| logs.state_after(last)) {
            check!(state == expected, FOLLOWS_LOG, "we recover {state:?}, not {expected:?}");
        }
        Ok(())
    }

    fn start<S: Release>(&self) -> io::Result<()> {
        let host = Host::open(DATA, [(self.original, network::name_of(machine()))])?;
        let typo = dice::one_of(["", ".", "..", "../g0", "g0/", "g 0", "g0\n", "G0"]);
        let result = host.start(typo, scenario().config.clone(), S::new(Ledger::wrong(0)));
        let is_refused = result.is_err_and(|error| error.kind() == ErrorKind::InvalidInput);
        check!(is_refused, MISTAKES, "{typo:?} was taken for the name of a group");
        let name = group_name(self.group);
        let start = |config| host.start(&name, config, S::new(Ledger::wrong(self.group)));
        if self.has_group && chance(0.2) {
            let mut config = scenario().config.clone();
            let id = dice::within(1..=config.founders.len() + 1);
            config.founders = &config.founders ^ &[id].into();
            check!(start(config).is_err(), MISTAKES, "a group has started with other founders");
        }
        let _ = Client::new(start(scenario().config.clone())?, self.group).read_stale(0);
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
        let is_blank = self.volume.bytes(file).iter().take(SECTOR).all(|byte| *byte == 0);
        if is_blank { None } else { self.volume.link(path, file).ok() }
    }

    /// If the newest segment loses its end, what remains is a valid log. The library can only tell
    /// that it ends before the entry in the file `applied`.
    fn allow_for_lost_end(&mut self, damaged: &Path) {
        let dir = group_dir(self.group);
        let mut paths = self.volume.files(&dir).into_iter().map(|(path, _)| path);
        let newest = paths.rfind(|path| path.extension().is_some_and(|it| it == "segment"));
        if newest.as_deref() == Some(damaged) {
            let note = self.volume.find(&dir.join("applied")).map(|it| self.volume.bytes(it));
            let note = String::from_utf8_lossy(note.unwrap_or_default());
            let applied = note.split(' ').next().and_then(|index| index.parse().ok());
            self.persisted = Persisted { applied: applied.unwrap_or(0), ..Persisted::default() };
            self.floors.shown = 0;
        }
    }
}

/// Whether a later sector of a segment belongs to a later record than the first one does.
/// `docs/formats.md` says where a sector has the number of its record.
fn has_later_record(sectors: &[u8]) -> bool {
    let number_of = |sector: &[u8]| sector[12..].first_chunk().copied().map(u64::from_le_bytes);
    let mut numbers = sectors.chunks_exact(SECTOR).map(number_of);
    let first = numbers.next();
    numbers.max() > first
}
