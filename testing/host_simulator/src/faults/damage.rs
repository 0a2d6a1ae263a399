//! States that go wrong, and files that are damaged under a running replica.
//!
//! Like a wiped disk, these only happen while a quorum has intact data. That has to stay so, which
//! is why they need a run in which no operator changes the members at random.

use crate::checks::{audit, history, logs, replicas, rules, saving};
use crate::faults::mistakes::is_expendable;
use crate::os::dice::{self, chance};
use crate::os::disk;
use crate::os::scheduler::{self, MachineID, Time, count, trace};
use crate::scenario::{is_stormy, scenario};
use crate::workload::ledger::ROTS_ON;
use crate::workload::program;
use std::path::Path;

/// The kind of a file that we have damaged, and how.
pub(crate) struct Damage {
    pub(crate) is_corrupted: bool,
    pub(crate) is_newest_segment: bool,
}

fn can_be_harmed(victim: MachineID) -> bool {
    let id = replicas::dir(0, victim).id;
    let membership = logs::with(0, |logs| logs.membership()).unwrap_or_default();
    let is_voter = id.is_some_and(|id| membership.voters.contains(&id));
    scenario().groups == 1 && scenario().operators == 0 && is_voter && is_expendable(victim, 0)
}

/// Makes the next command go wrong at this machine. An operator may replace its data at `until`.
pub(crate) fn make_state_differ(victim: MachineID, until: Time) {
    if scenario().config.consistency_check_interval.is_none() || !can_be_harmed(victim) {
        return;
    }
    count("states that differ beside other faults");
    // Other faults may keep the healthy voters from outvoting it.
    rules::with(0, |evidence| evidence.may_spread = true);
    replicas::with(0, |replicas| {
        replicas.has_had_wrong_state = true;
        replicas.dir(victim).is_rotten = true;
    });
    ROTS_ON.set(Some(victim));
    scheduler::spawn("operator", move || {
        scheduler::sleep_until(until);
        if is_stormy() && chance(0.7) {
            program::call(victim, 0, "operator", |client| _ = client.replace_data());
        }
    });
}

/// The replica has to repair the file, unless it is restarted first. Then its disk is replaced.
pub(crate) fn damage_any_file(victim: MachineID) {
    let is_running = !scheduler::processes_on(victim).is_empty();
    if !is_running || !can_be_harmed(victim) || damage_file(victim).is_none() {
        return;
    }
    count("files that were damaged beside other faults");
    let damages = replicas::dir(0, victim).damaged_files;
    let id = replicas::dir(0, victim).id;
    let is_latest = move || {
        let dir = replicas::dir(0, victim);
        dir.id == id && dir.damaged_files == damages
    };
    scheduler::spawn("operator", move || {
        while is_latest() {
            scheduler::sleep(dice::up_to(4 * scenario().election_timeout()));
            if program::ask(victim, 0, |client| client.passes_probe()) == Some(true) && is_latest()
            {
                count("files that were repaired beside other faults");
                return expect_intact_files(victim);
            }
        }
    });
}

/// Deletes or corrupts a random file of the first group. `None` if it has found none.
pub(crate) fn damage_file(victim: MachineID) -> Option<Damage> {
    let ending = dice::one_of([
        ".segment", ".segment", ".state", ".state", "meta", "identity", "g0/data", "manifest",
    ]);
    let mut files = disk::with(victim, |disk| disk.volume.files(Path::new("/")));
    files.retain(|(path, _)| path.to_string_lossy().ends_with(ending));
    let newest = files.last().map(|(_, file)| *file);
    let (path, file) = dice::any(files)?;
    replicas::with(0, |replicas| replicas.dir(victim).damaged_files += 1);
    saving::on_damage(0, victim);
    if ending == ".state" {
        history::with(0, |history| history.on_damaged_snapshot(victim));
    }
    let is_corrupted = !ending.starts_with("g0") && chance(0.4);
    trace!(
        "{} is {} on m{victim}",
        path.display(),
        if is_corrupted { "corrupted" } else { "deleted" }
    );
    disk::with(victim, |disk| {
        if is_corrupted {
            let middle = disk.volume.bytes(file).len() / 2;
            let offset = if ending == ".segment" { 0 } else { dice::one_of([0, middle]) };
            disk.volume.write(file, offset, &[0xff]);
        } else {
            disk.volume.remove(&path).expect("we have just seen it");
        }
        disk.volume.sync_all();
    });
    Some(Damage { is_corrupted, is_newest_segment: ending == ".segment" && Some(file) == newest })
}

/// The replica has had its chance to repair the damage, so its disk has to pass an audit again.
pub(crate) fn expect_intact_files(victim: MachineID) {
    replicas::with(0, |replicas| replicas.dir(victim).damaged_files = 0);
    audit::begin(victim);
}
