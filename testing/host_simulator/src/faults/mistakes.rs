//! What a careless operator does to disks and addresses while the other faults go on.
//!
//! No system survives the loss of a quorum's disks, so this operator only destroys data while a
//! quorum has its own. `stories` has the mistakes that need a more careful setting.

use crate::checks::history::{self, Floors, MISTAKES};
use crate::checks::logs::{self, Persisted};
use crate::checks::replicas::{self, ReplicaDir};
use crate::os::dice::{self, chance};
use crate::os::network::{self, name_of};
use crate::os::scheduler::{self, MachineID, Time, check, count, now, trace};
use crate::os::volume::Volume;
use crate::os::{self, disk};
use crate::scenario::{DATA, FIRST_CLONE, GroupID, STRANGER, group_name, scenario};
use crate::workload::database::{Database, for_release};
use crate::workload::ledger::{Ledger, New, Release};
use crate::workload::program::{self, CLUSTER, group_dir};
use little_raft_cluster::config::Joining;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Error, Handle, Host};
use std::io::{self, ErrorKind};

/// A disk as a power cut would leave it, with what its machine had promised by then.
pub(crate) struct Image {
    volume: Volume,
    groups: Vec<Promises>,
}

struct Promises {
    dir: ReplicaDir,
    persisted: Persisted,
    floors: Floors,
}

impl Image {
    pub(crate) fn of(machine: MachineID) -> Image {
        let promises = |group| Promises {
            dir: replicas::dir(group, machine),
            persisted: logs::with(group, |it| {
                it.persisted.get(&machine).copied().unwrap_or_default()
            }),
            floors: history::with(group, |it| it.floors.get(&machine).copied().unwrap_or_default()),
        };
        Image {
            volume: disk::with(machine, |disk| disk.volume.after_power_cut()),
            groups: (0..scenario().groups).map(promises).collect(),
        }
    }

    /// Replaces a machine's disk. `adapt` says who each replica is from now on.
    pub(crate) fn put_on(self, machine: MachineID, adapt: impl Fn(ReplicaDir) -> ReplicaDir) {
        os::cut_power(machine);
        disk::with(machine, |disk| disk.volume = self.volume);
        for (group, Promises { dir, persisted, floors }) in self.groups.into_iter().enumerate() {
            replicas::with(group, |replicas| *replicas.dir(machine) = adapt(dir));
            logs::with(group, |logs| logs.persisted.insert(machine, persisted));
            history::with(group, |history| history.floors.insert(machine, floors));
        }
    }
}

/// Whether the group can do without a machine's data.
pub(crate) fn is_expendable(victim: MachineID, group: GroupID) -> bool {
    let Some(membership) = logs::with(group, |logs| logs.membership()) else {
        // The first machine may have the only copy of the initial state.
        return victim != 1
            && scenario().initial_members > 2
            && scheduler::counted("wiped disks") == 0;
    };
    membership.reached_by_quorum(|id| {
        let is_sound = |machine| {
            let dir = replicas::dir(group, machine);
            machine != victim && !dir.is_rotten && !dir.is_damaged()
        };
        replicas::is_intact(group, id) && replicas::machine_of(group, id).is_some_and(is_sound)
    })
}

fn is_disk_expendable(victim: MachineID) -> bool {
    (0..scenario().groups).all(|group| is_expendable(victim, group))
}

pub(crate) fn wipe(victim: MachineID) {
    if is_disk_expendable(victim) {
        program::replace_disk(victim);
    }
}

pub(crate) fn lose_dir(victim: MachineID, group: GroupID) {
    let has_members = logs::with(group, |logs| logs.membership()).is_some();
    // The damage may be outside of that directory.
    if has_members && is_expendable(victim, group) && !replicas::dir(group, victim).is_damaged() {
        trace!("m{victim} loses the directory of g{group}");
        count("lost directories");
        os::cut_power(victim);
        disk::with(victim, |disk| {
            let _ = disk.volume.remove(&group_dir(group));
            disk.volume.sync_all();
        });
        program::forget_data(victim, group);
    }
}

/// Copies a disk to another machine, and perhaps takes it away from the first.
pub(crate) fn copy(from: MachineID) {
    let to = dice::within(scenario().machines());
    let is_initialized =
        (0..scenario().groups).all(|group| replicas::dir(group, from).is_initialized);
    let is_damaged = replicas::dir(0, from).is_damaged();
    if from == to || is_damaged || !is_initialized || !is_disk_expendable(to) || !has_all_groups() {
        return;
    }
    trace!("m{to} gets a copy of the disk of m{from}");
    count("copied disks");
    for group in 0..scenario().groups {
        program::forget_data(to, group);
    }
    Image::of(from).put_on(to, |mut original| {
        original.former_ids.extend(original.id);
        let ReplicaDir { former_ids, is_rotten, .. } = original;
        ReplicaDir { former_ids, is_rotten, is_idle_copy: true, ..ReplicaDir::default() }
    });
    if chance(0.5) {
        wipe(from);
    }
}

fn has_all_groups() -> bool {
    (0..scenario().groups).all(|group| logs::with(group, |logs| logs.membership()).is_some())
}

/// Restarts a machine with a mistyped address, and corrects that later.
pub(crate) fn mistype_address(victim: MachineID, until: Time) {
    program::with(victim, |machine| machine.mistyped_until = machine.mistyped_until.max(until));
    program::shut_down(victim);
    scheduler::spawn("operator", move || {
        scheduler::sleep_until(until);
        program::shut_down(victim);
    });
}

/// Starts copies of all machines but one in another network, from which they can reach ours. They
/// either keep their names, and then are a quorum among themselves, or get new ones.
pub(crate) fn start_clones(until: Time) {
    let left_out = dice::within(scenario().machines());
    let originals = Vec::from_iter(scenario().machines().filter(|it| *it != left_out));
    let is_running = |it: MachineID| !scheduler::processes_on(FIRST_CLONE + it).is_empty();
    if scenario().machines().any(|it| is_running(it) || replicas::dir(0, it).is_damaged()) {
        return;
    }
    count("cloned clusters");
    let keeps_names = chance(0.7);
    network::with(|wires| {
        wires.private_names = originals.iter().map(|it| (*it, FIRST_CLONE + it)).collect();
        wires.private_network = FIRST_CLONE..STRANGER;
    });
    let names =
        originals.iter().map(|it| name_of(if keeps_names { *it } else { FIRST_CLONE + it }));
    let seeds = Vec::from_iter(names);
    for (original, name) in originals.into_iter().zip(seeds.clone()) {
        let volume = disk::with(original, |disk| disk.volume.after_power_cut());
        disk::with(FIRST_CLONE + original, |disk| disk.volume = volume);
        let mut config = scenario().config.clone().replacing();
        config.seeds = seeds.clone();
        run_outsider(FIRST_CLONE + original, move || {
            let result = for_release!(true, run_clone(&name, config, until))?;
            let is_out = matches!(result, Err(Error::NotMember(_) | Error::Fenced(_)));
            check!(is_out || keeps_names, MISTAKES, "a copy at a new address reads {result:?}");
            Ok(())
        });
    }
}

/// Returns whether the clone can be read in the end.
fn run_clone<S: Release>(name: &str, config: Config, until: Time) -> io::Result<Result<(), Error>> {
    let host = program::open_host(CLUSTER, name)?;
    let replica = host.start(&group_name(0), config, S::open(Ledger::wrong(0), true)?)?;
    scheduler::sleep_until(until);
    Ok(replica.read_stale(|_| ()))
}

/// Starts the first group on a copy of machine 2, with the store of the second.
pub(crate) fn swap_stores() {
    let volume = disk::with(2, |disk| disk.volume.after_power_cut());
    disk::with(FIRST_CLONE, |disk| disk.volume = volume);
    run_outsider(FIRST_CLONE, || {
        let host = program::open_host(CLUSTER, &name_of(2))?;
        let store = Database::open(Ledger::wrong(1), true)?;
        let error = host.start(&group_name(0), scenario().config.clone(), store).err();
        let is_refused = error.as_ref().is_some_and(|it| it.kind() == ErrorKind::InvalidInput);
        check!(is_refused, MISTAKES, "a start with another group's store ends with {error:?}");
        Ok(())
    });
    while !scheduler::processes_on(FIRST_CLONE).is_empty() {
        scheduler::sleep(scenario().election_timeout());
    }
}

/// Runs a replica that has the name of our first group, and our initial members as its seeds. It
/// either asks to be added, or has bootstrapped a group of its own.
pub(crate) fn start_stranger() {
    run_outsider(STRANGER, || {
        let name = name_of(STRANGER);
        let end = scenario().faults_end;
        let mut config = scenario().config.clone();
        if chance(0.5) {
            let host = open_intruder(&name)?;
            let replica = host.start(&group_name(0), config.replacing(), wrong_state())?;
            scheduler::sleep_until(end);
            let result = replica.read_stale(|_| ());
            check!(matches!(result, Err(Error::NotMember(_))), MISTAKES, "a stranger: {result:?}");
            return Ok(());
        }
        config.seeds = vec![name.clone()];
        let (host, replica) = start(CLUSTER, &name, config.clone())?;
        scheduler::sleep(3 * scenario().election_timeout());
        let result = replica.read_stale(|_| ());
        check!(
            matches!(result, Err(Error::NotMember(_))),
            MISTAKES,
            "nobody has asked it to bootstrap"
        );
        drop(replica);
        let mut replica = host.start(&group_name(0), config.bootstrapping(), wrong_state())?;
        if replica.read_barrier().wait().is_ok() {
            count("strangers");
        }
        while now() < end && replica.status().is_some_and(|status| status.commit > 0) {
            // It only asks its seeds while it has no leader, which is right after a start.
            drop(replica);
            replica = host.start(&group_name(0), scenario().config.clone(), wrong_state())?;
            scheduler::sleep(dice::up_to(8 * scenario().election_timeout()));
            let result = replica.read_stale(|_| ());
            check!(!matches!(result, Err(Error::Fenced(_))), MISTAKES, "a stranger: {result:?}");
        }
        Ok(())
    });
}

/// Opens a host that has exactly one reason not to be let in.
fn open_intruder(name: &str) -> io::Result<Host> {
    // The operator tries to add whatever counts among the "strangers", and would succeed with this one.
    if scenario().config.joining == Joining::Never && chance(0.3) {
        count("newcomers that nobody has invited");
        return program::open_host(CLUSTER, name);
    }
    count("strangers");
    if !scenario().has_secret || chance(0.2) {
        return program::open_host("another", name);
    }
    count("strangers without the secret");
    scheduler::spawn("idler", open_idle_connections);
    let wrong = "3".repeat(64);
    let secrets = dice::one_of(["none", &wrong]);
    Host::open_with(DATA, CLUSTER, name, Transport::tcp().with_secret(secrets)?)
}

/// Keeps opening connections to our hosts, which never finish their handshakes.
fn open_idle_connections() {
    let mut idle = Vec::new();
    while scheduler::is_alive() {
        let target = name_of(dice::within(1..=scenario().initial_members));
        let addresses = little_raft_system::network().resolve(&target).unwrap_or_default();
        for address in addresses {
            idle.extend(
                little_raft_system::network().connect(address, scenario().election_timeout()),
            );
        }
        scheduler::sleep(scenario().config.heartbeat_interval);
    }
}

fn wrong_state() -> New {
    New::with(Ledger::wrong(0))
}

/// Starts the first group, with a state that none of our machines must ever see.
pub(crate) fn start(cluster: &str, name: &str, config: Config) -> io::Result<(Host, Handle<New>)> {
    let host = program::open_host(cluster, name)?;
    let replica = host.start(&group_name(0), config, wrong_state())?;
    Ok((host, replica))
}

/// Runs a process on a machine that is not one of ours, and that no other fault ever hits.
pub(crate) fn run_outsider(machine: MachineID, main: impl FnOnce() -> io::Result<()> + 'static) {
    scheduler::start_process(machine, || {
        let result = main();
        check!(result.is_ok(), history::HEALTHY, "{result:?}");
        os::kill(scheduler::process());
    });
}
