//! Machines, volumes and names that come back late.

use crate::checks::history::{self, MISTAKES};
use crate::checks::liveness::{expect, expect_service, machines};
use crate::checks::members::Change;
use crate::checks::{logs, replicas};
use crate::faults::mistakes::{self, Image};
use crate::faults::nemesis::inject;
use crate::os;
use crate::os::dice::{self, chance};
use crate::os::network::{self, SlowLookups, name_of};
use crate::os::scheduler::{self, MachineID, NEVER, check, now};
use crate::scenario::{FIRST_CLONE, Fault, scenario};
use crate::situations::steps::{IN_TIME, millis, seconds};
use crate::situations::stories::{expect_fenced, switch_off, switch_on};
use crate::workload::program::{self, CLUSTER};
use little_raft_cluster::Error;
use little_raft_cluster::error::FenceReason;
use std::collections::BTreeSet;

/// A backup is restored under the name of machine 1. The other two are down or paused meanwhile,
/// or keep their quorum through a rolling restart. They only reach it once they serve again.
pub(crate) fn restore(loses_quorum: bool) {
    let others = [2, 3];
    let gone = BTreeSet::from([1]);
    switch_off(1);
    expect_service(&gone);
    if loses_quorum {
        let fault = dice::one_of([Fault::Kill, Fault::Pause]);
        others.into_iter().for_each(|machine| inject(fault, machine, now() + seconds(20)));
    }
    start_restored_group();
    scheduler::sleep(seconds(25));
    for machine in others {
        expect_service(&gone);
        scheduler::sleep(seconds(1));
        program::shut_down(machine);
        scheduler::sleep(seconds(2));
    }
    expect_service(&gone);
    network::with(|wires| wires.stale_names.insert(1, (FIRST_CLONE, NEVER)));
    scheduler::sleep(seconds(7));
    if loses_quorum {
        others.into_iter().for_each(check_obsolete);
        network::with(|wires| wires.stale_names.clear());
        others.into_iter().for_each(os::cut_power);
        scheduler::sleep(seconds(7));
        others.into_iter().for_each(check_obsolete);
        program::ask(dice::one_of(others), 0, |client| client.keep_group());
        network::with(|wires| wires.stale_names.insert(1, (FIRST_CLONE, NEVER)));
    }
    expect_service(&gone);
    others.into_iter().for_each(os::cut_power);
    expect_service(&gone);
    scheduler::processes_on(FIRST_CLONE).into_iter().for_each(os::kill);
}

fn start_restored_group() {
    mistakes::run_outsider(FIRST_CLONE, || {
        let mut config = scenario().config.clone().restoring();
        config.seeds = vec![name_of(1)];
        let (_host, replica) = mistakes::start(CLUSTER, &name_of(1), config)?;
        scheduler::sleep(seconds(5));
        let term = replica.health().term;
        let earlier = logs::with(0, |logs| logs.last_committed().term);
        check!(term > earlier, MISTAKES, "term {term} follows term {earlier} in a restore");
        let (_, bookmark) = history::with(0, |history| history.bookmark);
        let result = replica.read_at(bookmark, |_| ()).wait();
        check!(result == Err(Error::ForeignBookmark), MISTAKES, "a bookmark reads {result:?}");
        while scheduler::is_alive() {
            check!(replica.read_stale(|_| ()).is_ok(), MISTAKES, "the restored group has yielded");
            scheduler::sleep(millis(500));
        }
        Ok(())
    });
}

fn check_obsolete(machine: MachineID) {
    let refuses = program::ask(machine, 0, |client| {
        client.health().is_obsolete && !client.write_one() && !client.read_one()
    });
    check!(refuses == Some(true), MISTAKES, "m{machine} serves beside its successor");
}

/// A voter starts without its volume, and gets that back at any point of its replacement. Nobody
/// repairs anything. In the end, an operator removes it while it is away.
pub(crate) fn returning_volume() {
    let victim = dice::within(1..=3);
    let members = || logs::with(0, |logs| logs.membership()).unwrap_or_default().members();
    for is_replaced in [chance(0.5), false, true] {
        let volume = unmount(victim);
        switch_on(victim);
        if is_replaced {
            expect_three_voters();
        } else {
            let before = members();
            let deadline = now() + seconds(10);
            while members() == before && now() < deadline {
                scheduler::sleep(millis(5));
            }
        }
        volume.put_on(victim, |dir| dir);
        if chance(0.5) {
            scheduler::sleep(dice::up_to(seconds(1)));
            os::cut_power(victim);
        }
        scheduler::sleep(seconds(7));
        expect_three_voters();
    }
    let volume = unmount(victim);
    while members().len() > 2 {
        program::ask(victim % 3 + 1, 0, move |client| client.change(&Change::Remove(victim)));
    }
    switch_on(victim);
    expect_three_voters();
    let fenced = program::with(victim, |machine| machine.fenced);
    check!(fenced.is_none(), MISTAKES, "a volume that came back was fenced as {fenced:?}");
    volume.put_on(victim, |dir| dir);
    expect_fenced(&[victim].into(), FenceReason::Removed);
}

fn unmount(machine: MachineID) -> Image {
    switch_off(machine);
    let volume = Image::of(machine);
    // Otherwise we would count its replica as destroyed.
    replicas::with(0, |replicas| replicas.dir(machine).id = None);
    mistakes::wipe(machine);
    volume
}

fn expect_three_voters() {
    expect(MISTAKES, || {
        let membership = logs::with(0, |logs| logs.membership()).unwrap_or_default();
        let is_healed =
            membership.members().len() == 3 && machines(0, membership.voters.clone()).len() == 3;
        Vec::from_iter((!is_healed).then(|| format!("{membership:?} has not healed")))
    });
    expect_service(&BTreeSet::new());
}

/// A machine starts before its name resolves, and then takes a while to start its group.
pub(crate) fn late_name() {
    network::with(|wires| wires.nameless_until = now() + seconds(20));
    program::with(3, |machine| machine.idle_until = now() + seconds(23));
    os::cut_power(3);
    expect_service(&BTreeSet::new());
    scheduler::sleep(seconds(2));
    for machine in [1, 2] {
        let warnings = program::ask(machine, 0, |client| client.health().warnings);
        check!(warnings == Some(Vec::new()), history::HEALTHY, "m{machine} has {warnings:?}");
    }
}

/// A host only hears that its connection to a peer works through that peer's own connection. With slow
/// lookups, the two may never be up at the same time.
pub(crate) fn slow_lookups() {
    let time = dice::one_of([seconds(10), seconds(dice::within(4..=15))]);
    for machine in 1..=3 {
        let slow = SlowLookups { time, until: NEVER };
        network::with(|wires| wires.slow_lookups.insert(machine, slow));
    }
    switch_off(3);
    scheduler::sleep(dice::up_to(seconds(20)));
    switch_on(3);
    let deadline = now() + seconds(90);
    while program::ask(3, 0, |client| client.is_served()) != Some(true) {
        check!(now() < deadline, IN_TIME, "with lookups of {time:?}, m3 does not come back");
        scheduler::sleep(millis(500));
    }
}
