//! The program that each machine runs.

use crate::checks::history::{self, Floors, HEALTHY, MISTAKES};
use crate::checks::rules::{FENCE, demand};
use crate::checks::{logs, replicas, saving};
use crate::os;
use crate::os::dice::{self, chance};
use crate::os::network::name_of;
use crate::os::scheduler::trace;
use crate::os::scheduler::{self, MachineID, NEVER, Time, check, count, is_alive, machine, now};
use crate::os::volume::Volume;
use crate::scenario::{DATA, GroupID, STRANGER, Situation, group_name, is_stormy, scenario};
use crate::workload::clients::{AnyClient, Client, spell};
use crate::workload::database::for_release;
use crate::workload::ledger::{Ledger, ROTS_ON, Release};
use little_raft::ReplicaID;
use little_raft_cluster::config::{Bootstrap, Consent, Joining};
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Error, Host};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

pub(crate) const CLUSTER: &str = "simulated";

pub(crate) fn group_dir(group: GroupID) -> PathBuf {
    Path::new(DATA).join("groups").join(group_name(group))
}

#[derive(Default)]
pub(crate) struct Machine {
    /// Which release it starts next, and which it has started last.
    pub(crate) has_new_release: bool,
    pub(crate) runs_new_release: bool,
    /// Until then, it starts with the wrong address.
    pub(crate) mistyped_until: Time,
    /// Until then, it opens its host, but starts no group.
    pub(crate) idle_until: Time,
    /// Why one of its replicas was last fenced.
    pub(crate) fenced: Option<FenceReason>,
    pub(crate) is_shutting_down: bool,
    /// Whether the program erases its groups instead of starting them, and whether it has done so.
    pub(crate) should_erase: bool,
    pub(crate) has_erased: bool,
    clients: BTreeMap<GroupID, Weak<dyn AnyClient>>,
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<MachineID, Machine>> = RefCell::default();
}

pub(crate) fn with<R>(machine: MachineID, use_it: impl FnOnce(&mut Machine) -> R) -> R {
    MACHINES.with_borrow_mut(|machines| use_it(machines.entry(machine).or_default()))
}

/// Uses a replica on a new thread of its process. Does nothing if it is not running.
pub(crate) fn call(
    machine: MachineID, group: GroupID, name: &str, call: impl FnOnce(&dyn AnyClient) + 'static,
) {
    if let Some(client) = with(machine, |machine| machine.clients.get(&group)?.upgrade()) {
        scheduler::spawn_in(client.process(), name, move || call(&*client));
    }
}

/// Like [`call`], but waits for the result. `None` if the replica is not running.
pub(crate) fn ask<R: 'static>(
    machine: MachineID, group: GroupID, question: impl FnOnce(&dyn AnyClient) -> R + 'static,
) -> Option<R> {
    let client = with(machine, |machine| machine.clients.get(&group).cloned())?;
    let process = client.upgrade()?.process();
    scheduler::run_in(process, move || Some(question(&*client.upgrade()?)))?
}

/// Asks a machine's program to stop its replicas and exit.
pub(crate) fn shut_down(machine: MachineID) {
    with(machine, |machine| machine.is_shutting_down = true);
    for group in 0..scenario().groups {
        call(machine, group, "signal", |client| client.stop());
    }
}

/// Keeps the program running until the caller's own process ends.
pub(crate) fn supervise(id: MachineID) {
    os::machines::supervise(id, scenario().election_timeout(), || {
        // The audits check what a start makes of damaged files.
        if replicas::dir(0, id).is_damaged() {
            replace_disk(id);
        }
        let is_new = with(id, |machine| {
            machine.is_shutting_down = false;
            machine.runs_new_release = machine.has_new_release;
            machine.has_new_release
        });
        trace!("starts the {} release on m{id}", if is_new { "new" } else { "old" });
        move || for_release!(is_new, main(is_new))
    });
}

/// Opens a host that can talk to all of ours. With a secret, we are always in the middle of a
/// rotation, so some starts have the next secret too.
pub(crate) fn open_host(cluster: &str, address: &str) -> io::Result<Host> {
    let [current, next] = ["1", "2"].map(|digit| digit.repeat(64));
    let secrets = match scenario().has_secret {
        true if chance(0.3) => format!("{next},{current}"),
        true => current,
        false => "none".into(),
    };
    Host::open_with(DATA, cluster, address, Transport::tcp().with_secret(&secrets)?)
}

fn main<S: Release>(is_new: bool) {
    let id = machine();
    let is_mistyped = now() < with(id, |machine| machine.mistyped_until);
    let address = if is_mistyped { name_of(id) + "1" } else { spell(id) };
    match open_host(CLUSTER, &address) {
        Ok(host) => {
            let idle_until = with(id, |machine| machine.idle_until);
            if now() < idle_until {
                scheduler::sleep_until(idle_until);
            }
            let host = Rc::new(host);
            for group in 0..scenario().groups {
                let host = host.clone();
                scheduler::spawn("program", move || {
                    keep_running::<S>(host, group, is_new, is_mistyped)
                });
            }
        }
        Err(error) => {
            check_excused(&error, 0);
            os::kill(scheduler::process());
        }
    }
}

/// Starts a group again whenever it has stopped, or else ends the process.
fn keep_running<S: Release>(host: Rc<Host>, group: GroupID, is_new: bool, is_mistyped: bool) {
    while is_alive() && !with(machine(), |machine| machine.is_shutting_down) {
        if replicas::dir(group, machine()).is_damaged() {
            return os::kill(scheduler::process());
        }
        let earlier_errors = scheduler::errors();
        if let Err(error) = run_replica::<S>(&host, group, is_new, is_mistyped) {
            // A stop has given up on a disk or a store that hangs, so the process has to end.
            if error.kind() == ErrorKind::TimedOut {
                count("stops that have timed out");
                return os::kill(scheduler::process());
            }
            let has_lost_its_disk =
                scheduler::with_process(scheduler::process(), |process| process.has_lost_its_disk);
            check_excused(&error, if has_lost_its_disk { 0 } else { earlier_errors });
            if has_lost_its_disk || chance(0.5) {
                os::kill(scheduler::process());
            }
        }
        scheduler::sleep(dice::up_to(2 * scenario().election_timeout()));
    }
    if let Some(host) = Rc::into_inner(host) {
        drop(host);
        trace!("exits");
        os::kill(scheduler::process());
    }
}

/// Every machine has the same configuration at every start, except for the operator's mistakes.
fn configure(group: GroupID, is_mistyped: bool) -> (Config, Ledger) {
    let scenario = scenario();
    let id = machine();
    let mut config = scenario.config.clone();
    use Situation::{Priority, SlowLeaderDisk, SlowLeaderLink};
    if matches!(scenario.situation, Some(Priority | SlowLeaderDisk | SlowLeaderLink)) {
        config.leader_priority = i32::from(id == 3);
    }
    let is_initialized = |machine| replicas::dir(group, machine).is_initialized;
    // If all initial members were empty and willing to bootstrap, nothing could tell them from a
    // new cluster.
    let is_bootstrapped = logs::with(group, |logs| logs.membership()).is_some();
    let is_remembered =
        (1..=scenario.initial_members).any(|other| other != id && is_initialized(other));
    if !is_bootstrapped || is_remembered {
        config = config.bootstrapping();
    }
    // Nothing keeps a replica from consenting, so an operator only allows that for the first time.
    let only_consents = scenario.has_one_plan && id != 1 && !is_bootstrapped;
    if only_consents || (scenario.bootstraps_by_call && !is_bootstrapped) {
        config.bootstrap = Bootstrap::Never;
        config.consent = Consent::ToAny;
    }
    if is_mistyped {
        config.joining = Joining::Never;
    }
    let is_odd = scenario.odd_member == Some(id) && now() < scenario.mended_at;
    if is_odd && chance(0.5) {
        // It leaves somebody out, or lists one too many.
        let other =
            if scenario.initial_members > 2 { id % scenario.initial_members + 1 } else { STRANGER };
        config.seeds = vec![name_of(id), name_of(other)];
        return (config, Ledger::initial(group));
    }
    // The initial state must only matter while the group is being bootstrapped.
    let is_wrong = is_odd || only_consents || is_initialized(id) || id > scenario.initial_members;
    (config, if is_wrong { Ledger::wrong(group) } else { Ledger::initial(group) })
}

fn run_replica<S: Release>(
    host: &Host, group: GroupID, is_new: bool, is_mistyped: bool,
) -> io::Result<()> {
    let scenario = scenario();
    let id = machine();
    if with(id, |machine| machine.should_erase) {
        erase(host, group)?;
        with(id, |machine| machine.has_erased |= is_alive());
        return Ok(());
    }
    let (config, ledger) = configure(group, is_mistyped);
    let former_ids = replicas::dir(group, id).former_ids;
    if is_alive() {
        saving::on_start(group, !is_new);
    }
    let handle = host.start(&group_name(group), config, S::open(ledger, is_new)?)?;
    replicas::with(group, |replicas| replicas.register(handle.id(), former_ids));
    if !is_alive() {
        return Ok(());
    }
    if is_mistyped {
        count("starts at a wrong address");
        let result = handle.read_stale(|_| ());
        check!(result.is_err(), MISTAKES, "a replica serves at the wrong address");
    } else {
        replicas::with(group, |replicas| replicas.on_running(group, handle.id()));
    }
    let client = Rc::new(Client::new(handle, group, is_new));
    with(id, |machine| {
        machine.clients.insert(group, Rc::downgrade(&client) as Weak<dyn AnyClient>)
    });
    // A replica that is not a member yet would never notice that its process has died.
    scheduler::spawn("reaper", {
        let client = client.clone();
        move || {
            scheduler::watch(NEVER, || !is_alive() || client.is_retired.get());
            client.stop();
        }
    });
    if with(id, |machine| machine.is_shutting_down) {
        client.stop();
    }
    for _ in 0..scenario.clients {
        let client = client.clone();
        scheduler::spawn("client", move || client.run());
    }
    if !scenario.has_idle_followers {
        client.subscribe();
    }
    let result = client.wait_until_stopped();
    let _ = client.read_stale(0);
    client.is_retired.set(true);
    scheduler::watch(NEVER, || !client.is_backing_up.get());
    match result.map_err(io::Error::downcast) {
        Err(Ok(Error::Fenced(reason))) => {
            if is_alive() {
                on_fenced(host, group, client.id(), reason)
            } else {
                Ok(())
            }
        }
        Err(Err(error)) => Err(error),
        _ => Ok(()),
    }
}

/// Checks that a replica was fenced for a good reason, and erases it sooner or later.
fn on_fenced(host: &Host, group: GroupID, id: ReplicaID, reason: FenceReason) -> io::Result<()> {
    trace!("is fenced in g{group}: {reason:?}");
    let dir = replicas::dir(group, machine());
    let mut ids = dir.former_ids.iter().chain(&dir.id).chain([&id]);
    let has_reason = logs::with(group, |logs| match reason {
        FenceReason::Removed => ids.any(|id| logs.was_removed(*id)),
        FenceReason::RolledBack => dir.is_rolled_back,
        _ => false,
    });
    demand!(has_reason, FENCE, "replica {id} is fenced as {reason:?}");
    with(machine(), |machine| machine.fenced = Some(reason));
    replicas::with(group, |replicas| {
        let own = replicas.dir(machine());
        own.former_ids.extend(own.id.take());
        own.is_initialized = false;
    });
    if is_stormy() && chance(0.5) {
        return Ok(());
    }
    erase(host, group)
}

fn erase(host: &Host, group: GroupID) -> io::Result<()> {
    forget_promises(machine(), group);
    replicas::with(group, |replicas| replicas.dir(machine()).is_initialized = false);
    host.erase(&group_name(group))?;
    if is_alive() {
        count("erased directories");
        forget_data(machine(), group);
    }
    Ok(())
}

pub(crate) fn replace_disk(victim: MachineID) {
    trace!("m{victim} gets an empty disk");
    count("wiped disks");
    os::cut_power(victim);
    os::disk::with(victim, |disk| disk.volume = Volume::default());
    for group in 0..scenario().groups {
        forget_data(victim, group);
        history::with(group, |history| history.floors.remove(&victim));
    }
}

/// Call this when a machine's directory of a group is gone.
pub(crate) fn forget_data(machine: MachineID, group: GroupID) {
    replicas::with(group, |replicas| replicas.wipe(machine));
    ROTS_ON.set(ROTS_ON.get().filter(|victim| *victim != machine));
    forget_promises(machine, group);
}

fn forget_promises(machine: MachineID, group: GroupID) {
    logs::with(group, |logs| logs.persisted.remove(&machine));
    history::with(group, |history| {
        let floors = history.floors.entry(machine).or_default();
        let erasures = floors.erasures + 1;
        *floors = Floors { in_backup: floors.in_backup, erasures, ..Floors::default() };
    });
}

fn check_excused(error: &io::Error, earlier_errors: usize) {
    trace!("fails: {error}");
    // An error of the disk must never look like damage.
    let is_injected =
        scheduler::errors() > earlier_errors && error.kind() != ErrorKind::InvalidData;
    let is_excused = is_injected || replicas::dir(0, machine()).is_damaged();
    // At a stop, a snapshot must leave the reserve alone.
    let low_until = os::disk::with(machine(), |disk| disk.low_until.max(disk.small_until));
    let was_low = !low_until.is_zero() && now() < low_until + scenario().config.stop_timeout;
    let is_refused = was_low && error.kind() == ErrorKind::StorageFull;
    check!(is_excused || is_refused, HEALTHY, "{error}");
}
