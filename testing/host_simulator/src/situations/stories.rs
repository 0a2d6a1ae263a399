//! The mistakes that are only survivable in the right setting, and the deletion of a group. Each
//! story begins with a healthy cluster that has a single group, and ends the run.

use crate::checks::history::{self, MISTAKES};
use crate::checks::liveness::{expect, expect_repair, expect_service, machines};
use crate::checks::replicas::{self, ReplicaDir};
use crate::checks::{audit, logs, rules};
use crate::faults::mistakes::{self, Image};
use crate::os::dice::{self, chance};
use crate::os::network::{self, name_of};
use crate::os::scheduler::{self, MachineID, NEVER, Time, check, count, trace};
use crate::os::{self, disk};
use crate::scenario::{FIRST_CLONE, scenario, set_quiet};
use crate::situations::steps::time_of;
use crate::workload::ledger::{New, ROTS_ON};
use crate::workload::program::{self, CLUSTER};
use little_raft_cluster::config::Joining;
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::health::Phase;
use little_raft_cluster::{Error, Handle};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Long enough to replace a dead connection, and for news to reach every member.
const SETTLING_TIME: Duration = Duration::from_secs(7);

pub(crate) fn tell_one() {
    let Some(membership) = logs::with(0, |logs| logs.membership()) else { return };
    let members = machines(0, membership.members());
    let voters = machines(0, membership.voters.clone());
    if scenario().initial_members == 1 && members.contains(&1) && members.len() > 1 {
        wipe_sole_initial_member();
    } else if voters.len() >= 3
        && voters == members
        && is_consistency_check_reliable()
        && chance(0.7)
    {
        diverge(&voters);
    } else if voters.len() >= 3 && chance(0.7) {
        roll_back(&voters);
    } else if voters.len() >= 3 && chance(0.5) {
        erase_one_member(&voters);
    } else {
        delete_group(&members, &voters);
    }
}

pub(crate) fn switch_off(machine: MachineID) {
    os::machines::with(machine, |machine| machine.off_until = NEVER);
    scheduler::processes_on(machine).into_iter().for_each(os::kill);
}

pub(crate) fn switch_on(machine: MachineID) {
    os::machines::with(machine, |machine| machine.off_until = Time::ZERO);
}

/// Waits until the replicas on these machines are fenced.
pub(crate) fn expect_fenced(machines: &BTreeSet<MachineID>, reason: FenceReason) {
    expect(MISTAKES, || {
        let running =
            machines.iter().filter(|it| program::with(**it, |it| it.fenced != Some(reason)));
        running.map(|machine| format!("m{machine} is not fenced as {reason:?}")).collect()
    });
}

/// A voter gets an old copy of its disk back, and meets only one peer that remembers more. That
/// peer has been restarted since, and lacks the latest writes too. With three voters, the two would
/// be a quorum.
pub(crate) fn roll_back(voters: &BTreeSet<MachineID>) {
    let victim = dice::any(voters.iter().copied()).expect("there are three");
    let peer = dice::any(voters.iter().copied().filter(|it| *it != victim)).expect("or more");
    let image = if chance(0.5) {
        let image = Image::of(victim);
        expect_service(&BTreeSet::new());
        image
    } else {
        // This copy is made while its replica is stopped, and nobody writes until the peer goes.
        set_quiet(true);
        scheduler::sleep(SETTLING_TIME);
        switch_off(victim);
        scheduler::sleep(SETTLING_TIME);
        let image = Image::of(victim);
        switch_on(victim);
        image
    };
    scheduler::sleep(SETTLING_TIME);
    switch_off(peer);
    set_quiet(false);
    expect_service(&[peer].into());

    trace!("m{victim} is rolled back, and only meets m{peer}");
    count("rolled-back disks");
    scenario().machines().for_each(switch_off);
    image.put_on(victim, |dir| ReplicaDir { is_rolled_back: true, ..dir });
    disk::with(peer, |disk| disk.volume.sync_all());
    audit::begin_recovery_from(vec![victim, peer], 0);
    // After a few starts, the copy has counted further than the original ever did.
    for _ in 0..dice::one_of([0, 3]) {
        switch_on(victim);
        scheduler::sleep(2 * scenario().election_timeout());
        switch_off(victim);
    }
    [victim, peer].into_iter().for_each(switch_on);
    expect_fenced(&[victim].into(), FenceReason::RolledBack);
    scenario().machines().for_each(switch_on);
    expect_repair();
    expect_service(&BTreeSet::new());
}

/// With small queues, reports get lost, and the consistency check may miss something.
fn is_consistency_check_reliable() -> bool {
    scenario().config.consistency_check_interval.is_some() && scenario().small_limits == 0.0
}

/// The state of one voter, often the leader, goes wrong. Another may be so far behind that it needs
/// a snapshot just then. With fewer than five voters, the rest are no quorum, and an operator has
/// to step in.
fn diverge(voters: &BTreeSet<MachineID>) {
    count("diverged states");
    // A member that has just got a snapshot only counts once it has been compared.
    scheduler::sleep(2 * scenario().config.consistency_check_interval.unwrap_or_default());
    let leader = dice::maybe(logs::with(0, |logs| logs.latest_leader()), 0.7);
    let victim = leader.or(dice::any(voters.iter().copied())).expect("there are three");
    let absent = dice::maybe(dice::any(voters.iter().copied().filter(|it| *it != victim)), 0.6);
    if let Some(absent) = absent {
        switch_off(absent);
        scheduler::sleep(SETTLING_TIME);
    }
    let may_spread = absent.is_some() && voters.len() < 5;
    rules::with(0, |evidence| evidence.may_spread = may_spread);
    rot(victim);
    if let Some(absent) = absent {
        scheduler::sleep(dice::up_to(SETTLING_TIME));
        switch_on(absent);
    }
    if may_spread {
        scheduler::sleep(SETTLING_TIME);
        switch_off(victim);
        return expect_service(&[victim].into());
    }
    expect_diverged(victim);
    replace_data(victim);
    expect_service(&BTreeSet::new());
}

pub(crate) fn has_diverged(machine: MachineID) -> bool {
    program::ask(machine, 0, |client| client.health().phase) == Some(Phase::Diverged)
}

/// Waits until a replica knows that it has diverged. From then on, it must show its state to nobody.
pub(crate) fn expect_diverged(machine: MachineID) {
    expect(MISTAKES, || {
        Vec::from_iter((!has_diverged(machine)).then(|| format!("m{machine} has not diverged")))
    });
    let is_shown = program::ask(machine, 0, |client| {
        client.is_rotten() || client.write_one() || client.read_one() || client.write_backup()
    });
    check!(is_shown == Some(false), MISTAKES, "m{machine} has diverged, but answers calls");
}

/// Gives the operator's command, and waits until the replica serves again.
pub(crate) fn replace_data(machine: MachineID) {
    count("replicas whose data was replaced");
    time_of(machine, 0, |client| client.replace_data());
    expect(MISTAKES, || {
        let is_served = program::ask(machine, 0, |client| client.read_one()) == Some(true);
        Vec::from_iter((!is_served).then(|| format!("m{machine} does not get its data")))
    });
}

fn is_disputed(machine: MachineID) -> bool {
    program::ask(machine, 0, |client| client.health().is_disputed) == Some(true)
}

/// Waits until these machines know that they differ, after which they must not answer.
pub(crate) fn expect_dispute(machines: &[MachineID]) {
    count("disputes in which nobody answers");
    for &machine in machines {
        expect(MISTAKES, || {
            let knows = program::ask(machine, 0, move |client| {
                let health = client.health();
                // The members may spell an address differently.
                let plain = |address: &str| address.to_lowercase().replace(".:", ":");
                let own = health.members.iter().find(|it| plain(&it.address) == name_of(machine));
                own.is_some_and(|own| own.last_check.is_some_and(|check| check.differs))
            });
            Vec::from_iter((knows != Some(true)).then(|| format!("m{machine} sees no dispute")))
        });
        let answers = program::ask(machine, 0, |client| {
            client.is_rotten() || client.write_one() || client.read_one() || client.write_backup()
        });
        check!(answers == Some(false), MISTAKES, "m{machine} is in a dispute, but answers calls");
    }
}

/// Returns once the state of this machine differs from all others. The result is false if a dispute
/// has stopped all commands first.
pub(crate) fn rot(victim: MachineID) -> bool {
    trace!("the state of m{victim} diverges");
    replicas::with(0, |replicas| replicas.dir(victim).is_rotten = true);
    ROTS_ON.set(Some(victim));
    while ROTS_ON.get().is_some() && !is_disputed(victim) {
        program::call(victim, 0, "client", |client| client.write_or_read());
        scheduler::sleep(scenario().config.heartbeat_interval);
    }
    ROTS_ON.take().is_none()
}

/// The only initial member is replaced by an empty machine with the same name and the same command.
fn wipe_sole_initial_member() {
    count("wiped sole initial members");
    switch_off(1);
    bootstrap_alone(1, expect_to_yield);
}

/// Machine 1 is replaced by an empty one that is told to bootstrap alone. The only other member has
/// no leader and gets no packets, but has to speak up in time.
pub(crate) fn bootstrap_beside_survivor() {
    switch_off(1);
    network::with(|wires| wires.stale_names.insert(1, (FIRST_CLONE, NEVER)));
    scheduler::sleep(SETTLING_TIME + dice::up_to(SETTLING_TIME));
    mistakes::run_outsider(FIRST_CLONE, || {
        let mut config = scenario().config.clone().bootstrapping();
        config.seeds = vec![name_of(1)];
        let (_host, replica) = mistakes::start(CLUSTER, &name_of(1), config)?;
        scheduler::sleep(SETTLING_TIME);
        expect_to_yield(&replica, true);
        count("bootstraps that a survivor has prevented");
        Ok(())
    });
    scheduler::sleep(2 * SETTLING_TIME);
}

/// One voter is erased while the others go on, and is then told to bootstrap alone.
pub(crate) fn erase_one_member(voters: &BTreeSet<MachineID>) {
    count("erased members");
    let victim = dice::any(voters.iter().copied()).expect("there are three");
    erase_on(&[victim].into());
    hand_over_disk(victim);
    bootstrap_alone(victim, |replica, is_reached_early| {
        // It has seen a leader, so it must not take the silence for a deletion.
        scenario().machines().for_each(switch_off);
        scheduler::sleep(2 * SETTLING_TIME);
        expect_to_yield(replica, is_reached_early);
    });
}

/// The group is stopped and erased under load, if possible while a member is off. That straggler
/// comes back before or after one of the others has bootstrapped the next group of that name.
pub(crate) fn delete_group(members: &BTreeSet<MachineID>, voters: &BTreeSet<MachineID>) {
    count("deleted groups");
    let can_be_absent = |machine: &MachineID| voters.len() >= 2 || !voters.contains(machine);
    let absent = BTreeSet::from_iter(dice::any(members.iter().copied().filter(can_be_absent)));
    let heir = dice::any(members.difference(&absent).copied()).expect("a voter is present");
    absent.iter().copied().for_each(switch_off);
    erase_on(&scenario().machines().filter(|it| !absent.contains(it)).collect());
    hand_over_disk(heir);
    absent.iter().copied().for_each(switch_on);
    bootstrap_alone(heir, move |replica, is_reached_early| {
        if is_reached_early && !absent.is_empty() {
            expect_to_yield(replica, is_reached_early);
            erase_on(&absent);
            scheduler::sleep(2 * SETTLING_TIME);
        }
        let result = replica.read_stale(|_| ());
        check!(result.is_ok(), MISTAKES, "the next group of that name reads {result:?}");
    });
}

/// Stops the group on these machines, and waits until they have erased it.
fn erase_on(machines: &BTreeSet<MachineID>) {
    for &machine in machines {
        program::with(machine, |machine| machine.should_erase = true);
        program::shut_down(machine);
    }
    expect(MISTAKES, || {
        let busy = machines.iter().filter(|it| !program::with(**it, |it| it.has_erased));
        busy.map(|machine| format!("m{machine} has not erased the group")).collect()
    });
}

/// Switches a machine off, and gives its disk to [`bootstrap_alone`] as a power cut would leave it.
fn hand_over_disk(machine: MachineID) {
    switch_off(machine);
    let volume = disk::with(machine, |disk| disk.volume.after_power_cut());
    disk::with(FIRST_CLONE, |disk| disk.volume = volume);
}

/// Starts a sole initial member under the name of a machine that is off. It runs on an outsider,
/// because its group is no part of the history. Once the others have had time to reach it, `judge`
/// gets the replica, and whether they could do so before it was due to bootstrap.
fn bootstrap_alone(machine: MachineID, judge: impl FnOnce(&Handle<New>, bool) + 'static) {
    network::with(|wires| wires.private_names.clear());
    scheduler::sleep(SETTLING_TIME);
    let is_reached_early = chance(0.5);
    let is_done = Rc::new(Cell::new(false));
    mistakes::run_outsider(FIRST_CLONE, {
        let is_done = is_done.clone();
        move || {
            let mut config = scenario().config.clone().bootstrapping();
            config.seeds = vec![name_of(machine)];
            config.joining = Joining::Never;
            config.election_timeout_range = (SETTLING_TIME / 2, SETTLING_TIME / 2);
            let (_host, replica) = mistakes::start(CLUSTER, &name_of(machine), config)?;
            if !is_reached_early {
                scheduler::sleep(SETTLING_TIME);
                check!(replica.read_stale(|_| ()).is_ok(), history::HEALTHY, "it has no group");
            }
            network::with(|wires| wires.stale_names.insert(machine, (FIRST_CLONE, NEVER)));
            scheduler::sleep(2 * SETTLING_TIME);
            judge(&replica, is_reached_early);
            is_done.set(true);
            Ok(())
        }
    });
    while !is_done.get() {
        scheduler::sleep(SETTLING_TIME);
    }
}

fn expect_to_yield(replica: &Handle<New>, is_reached_early: bool) {
    let refusal = match is_reached_early {
        true => Error::NotMember(NotMemberReason::Wiped),
        false => Error::Fenced(FenceReason::Superseded),
    };
    let result = replica.read_stale(|_| ());
    check!(result == Err(refusal), MISTAKES, "a sole initial member reads {result:?}");
}
