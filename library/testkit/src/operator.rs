//! The course of a run. A careful operator starts the group, and then replaces members and rolls
//! out the new release, while the nemesis injects faults. Afterwards, the group has to recover.

use crate::engine::os::dice::{self, chance, one_of};
use crate::engine::os::network::{self, name_of};
use crate::engine::os::scheduler::{self, MachineID, NEVER, Time, check, count, now};
use crate::engine::os::volume::Volume;
use crate::engine::os::{self, disk, machines};
use crate::engine::settings::{all_machines, settings};
use crate::plan::{BACKUP, BadRelease, NEW, OLD, ReleaseID, plan};
use crate::program::{self, ask, name_of_release};
use crate::{nemesis, observer, story};
use little_raft_cluster::error::BootstrapRefusal;
use little_raft_cluster::health::{Health, LastCheck, Phase};
use little_raft_cluster::{Config, Error};
use std::path::Path;
use std::time::Duration;

const RECOVERS: &str = "the group recovers";
/// Far longer than a healthy group takes for anything.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Generates the settings of all replicas.
pub(crate) fn draw_config() -> Config {
    let mut config = Config::new((1..=plan().last_voter()).map(name_of));
    config.call_timeout = Duration::from_secs(one_of([1, 1, 2]));
    config.snapshot_bytes = one_of([4 << 10, 8 << 10, 32 << 10, 1 << 20]);
    config.catch_up_bytes = 16 << 10;
    if plan().has_restore {
        config = config.consenting();
    }
    for change in &plan().configure {
        change(&mut config);
    }
    config
}

pub(crate) fn run(config: &Config) {
    start_group(config);
    let call_timeout = config.call_timeout.min(PATIENCE);
    scheduler::spawn("nemesis", move || nemesis::run(call_timeout));
    scheduler::sleep(dice::around(plan().duration() / 6));
    if let Some(bad_release) = plan().bad_release {
        try_bad_release(bad_release);
        if needs_restore() {
            count("groups that need a restore");
            return os::kill(scheduler::process());
        }
    } else if plan().has_upgrade() {
        upgrade();
    } else {
        maybe_replace(0.4);
    }
    if plan().has_restore {
        restore();
    }
    scheduler::sleep_until(settings().faults_end);
    end_clients(3 * call_timeout);
    judge();
    os::kill(scheduler::process());
}

fn start_group(config: &Config) {
    network::with(|wires| {
        wires.latency = dice::up_to(config.heartbeat_interval / 4);
        wires.buffer_bytes = 128 << 10;
    });
    let think_time = Duration::from_millis(one_of([100, 200, 400]));
    for id in all_machines() {
        disk::with(id, |disk| disk.fsync = dice::up_to(config.heartbeat_interval / 4));
        let config = config.clone();
        scheduler::spawn("supervisor", move || program::supervise(id, &config, think_time));
    }
    (1..=plan().last_voter()).for_each(wait_until_serving);
    program::IS_BOOTSTRAPPED.set(true);
    add_learners();
}

fn add_learners() {
    all_machines().skip(plan().last_voter()).for_each(add);
}

/// Repeats an attempt until it succeeds. The attempt is only required to succeed once the faults
/// have ended.
fn insist(invariant: &'static str, machine: MachineID, attempt: impl Fn() -> Result<(), String>) {
    let calm_since = now().max(settings().faults_end);
    let deadline = calm_since + PATIENCE.max(plan().duration());
    while let Err(reason) = attempt() {
        check!(now() < deadline, invariant, "timed out waiting for m{machine}: {reason}");
        scheduler::sleep(POLL_INTERVAL);
    }
}

fn wait_until_serving(machine: MachineID) {
    insist(RECOVERS, machine, || {
        ask(machine, |replica| {
            let health = replica.health();
            if health.phase != Phase::Serving {
                return Err(health.reason);
            }
            observer::read(replica, &[])
        })
    });
}

fn add(machine: MachineID) {
    let as_voter = machine <= plan().last_voter();
    insist(RECOVERS, machine, || {
        ask(dice::within(1..=plan().last_voter()), move |replica| {
            replica.add(&name_of(machine), as_voter).map_err(|error| error.to_string())
        })
    });
    wait_until_serving(machine);
}

/// Picks a random machine without which the others still have a quorum.
fn any_expendable() -> Option<MachineID> {
    let voters = plan().last_voter();
    dice::any(all_machines().filter(|machine| voters >= 3 || *machine > voters))
}

fn maybe_replace(probability: f64) {
    let Some(victim) = dice::maybe(any_expendable(), probability) else { return };
    count("replaced members");
    story::add_event(victim, "is replaced by an empty machine".into());
    os::cut_power(victim);
    disk::with(victim, |disk| disk.volume = Volume::default());
    add(victim);
}

fn shuffled_machines() -> Vec<MachineID> {
    let mut order = Vec::from_iter(all_machines());
    order.sort_by_cached_key(|_| dice::number());
    order
}

fn health_of(machine: MachineID) -> Result<Health, String> {
    ask(machine, |replica| Ok(replica.health()))
}

fn back_up(machine: MachineID) {
    insist("backups work", machine, || {
        ask(machine, |replica| replica.write_backup().map_err(|error| error.to_string()))
    });
}

/// Restores the group from a backup, which lacks the latest writes.
fn restore() {
    let keeper = dice::within(1..=plan().last_voter());
    back_up(keeper);
    let with_backup = disk::with(keeper, |disk| disk.volume.clone());
    let_clients_work(3);
    count("restores");
    story::add_event(story::ALL, "lose their disks, and restore a backup".into());
    for id in all_machines() {
        os::cut_power(id);
        disk::with(id, |disk| disk.volume = Volume::default());
    }
    observer::forget_group();
    disk::with(keeper, |disk| {
        let file = Path::new(BACKUP);
        let dir = file.parent().expect("the path is absolute");
        disk.volume.copy_from(&with_backup, file, dir).expect("the volume is empty");
        disk.volume.sync_all();
    });
    insist("a backup can be restored", keeper, || {
        ask(keeper, |replica| match replica.bootstrap_from_backup() {
            Ok(()) | Err(Error::CannotBootstrap(BootstrapRefusal::AlreadyMember)) => Ok(()),
            Err(error) => Err(error.to_string()),
        })
    });
    add_learners();
    let_clients_work(3);
}

fn upgrade() {
    let order = shuffled_machines();
    if order.len() > 1 && chance(0.5) {
        let canaries = &order[..dice::within(1..order.len())];
        roll_out(NEW, canaries);
        count("rollbacks");
        roll_out(OLD, canaries);
    }
    match dice::within(0..10) {
        0..2 => {
            count("upgrades of all replicas at once");
            install(NEW, &order);
            all_machines().for_each(wait_until_serving);
        }
        2..4 => upgrade_beside_absent_member(&order),
        4..6 => upgrade_with_a_long_pause(&order),
        _ => roll_out(NEW, &order),
    }
    count("upgrades");
    story::add_event(story::ALL, "run the new release".into());
    program::IS_UPGRADED.set(true);
    let_clients_work(3);
    if chance(0.5) {
        // By now the old release may refuse to serve, but it must not serve anything wrong.
        count("late rollbacks");
        install(OLD, &order[..1]);
        let_clients_work(3);
        roll_out(NEW, &order[..1]);
    }
}

/// One member is down throughout the rollout, and comes back with either release.
fn upgrade_beside_absent_member(order: &[MachineID]) {
    let Some(absent) = any_expendable() else { return roll_out(NEW, order) };
    count("upgrades while a member is down");
    story::add_event(absent, "is switched off".into());
    switch_off(absent);
    for &machine in order.iter().filter(|machine| **machine != absent) {
        install(NEW, &[machine]);
        wait_until_serving(machine);
        back_up(machine);
        let_clients_work(1);
    }
    if chance(0.5) {
        install(OLD, &[absent]);
        wait_until_serving(absent);
    }
    roll_out(NEW, &[absent]);
}

/// The releases stay mixed until the faults have ended, and all must work as usual meanwhile.
fn upgrade_with_a_long_pause(order: &[MachineID]) {
    count("unfinished rollouts");
    let (early, late) = order.split_at(dice::within(0..order.len()).max(order.len() / 2));
    roll_out(NEW, early);
    maybe_replace(0.5);
    all_machines().for_each(back_up);
    scheduler::sleep_until(settings().faults_end);
    roll_out(NEW, late);
}

fn try_bad_release(BadRelease { machines, before_check, on_begin }: BadRelease) {
    let order = shuffled_machines();
    let (upgraded, others) = order.split_at(machines);
    before_check();
    wait_until_all_agree(|_| {});
    on_begin();
    install(NEW, upgraded);
    let old_voters = others.iter().filter(|machine| **machine <= plan().last_voter());
    if old_voters.count() > plan().last_voter() / 2 {
        for &machine in upgraded {
            insist("a bad release diverges", machine, || match health_of(machine)? {
                health if health.phase == Phase::Diverged => Ok(()),
                health => Err(format!("it is {} {}", health.phase, health.reason)),
            });
        }
        count("diverged releases");
    } else {
        let_clients_work(5);
    }
    for &machine in upgraded {
        install(OLD, &[machine]);
        let_clients_work(1);
    }
    wait_until_all_agree(repair);
}

/// Waits until all members have agreed in a round that begins after this call. `look_after` gets each
/// machine that has not.
fn wait_until_all_agree(look_after: fn(MachineID)) {
    let last_committed = observer::last_committed();
    let is_recent = |check: &LastCheck| check.index > last_committed && check.agrees;
    insist("the members agree", story::ALL, || {
        let mut result = Ok(());
        for machine in all_machines() {
            if needs_restore() {
                continue;
            }
            if !last_check_of(machine).is_some_and(|check| is_recent(&check)) {
                look_after(machine);
                let _ = ask(machine, |replica| Ok(replica.check_consistency()));
                result = Err(format!("m{machine} has {:?}", health_of(machine)));
            }
        }
        result.inspect_err(|_| scheduler::sleep(Duration::from_secs(2)))
    });
}

/// Whether all voters have diverged. The runbook then calls for a new group, which ends our run.
fn needs_restore() -> bool {
    (1..=plan().last_voter()).all(has_diverged)
}

fn has_diverged(machine: MachineID) -> bool {
    health_of(machine).is_ok_and(|health| health.phase == Phase::Diverged)
}

/// The latest comparison of this machine's state with the others. Returns `None` if the machine is
/// neither serving nor in a dispute.
fn last_check_of(machine: MachineID) -> Option<LastCheck> {
    let health =
        health_of(machine).ok().filter(|it| it.phase == Phase::Serving || it.is_disputed)?;
    health.members.iter().find(|member| member.address == health.address)?.last_check
}

/// Does what the runbook says about a replica that has diverged, or that is in a dispute.
fn repair(machine: MachineID) {
    if has_diverged(machine) || (differs(machine) && keeper().is_some_and(|it| it != machine)) {
        count("replicas whose data was replaced");
        story::add_event(machine, "replaces its data".into());
        let _ = ask(machine, |replica| Ok(replica.replace_data()));
    }
}

fn differs(machine: MachineID) -> bool {
    last_check_of(machine).is_some_and(|check| check.differs)
}

/// The machine whose data we keep when the replicas' states differ: the leader, unless it has
/// diverged. Returns `None` if a healthy leader sees no difference, because a member that still
/// reports one may just be out of date.
fn keeper() -> Option<MachineID> {
    let leader = observer::leader()?;
    all_machines().find(|it| (*it == leader || has_diverged(leader)) && differs(*it))
}

fn let_clients_work(seconds: u64) {
    scheduler::sleep(dice::around(Duration::from_secs(seconds)));
}

fn roll_out(release: ReleaseID, machines: &[MachineID]) {
    for &machine in machines {
        install(release, &[machine]);
        wait_until_serving(machine);
        let_clients_work(1);
        maybe_replace(0.15);
    }
}

/// Stops a machine cleanly, or kills it, and keeps it off.
fn switch_off(id: MachineID) {
    machines::with(id, |machine| machine.off_until = NEVER);
    if chance(0.3) {
        count("kills in a rollout");
        story::add_event(id, "is killed".into());
        scheduler::processes_on(id).into_iter().for_each(os::kill);
    } else {
        program::shut_down(id);
    }
}

/// Stops all of these machines, and then starts them with a release.
fn install(release: ReleaseID, ids: &[MachineID]) {
    ids.iter().copied().for_each(switch_off);
    for &id in ids {
        story::add_event(id, format!("is restarted with the {} release", name_of_release(release)));
        program::with(id, |machine| machine.installed = release);
        machines::with(id, |machine| machine.off_until = Time::ZERO);
    }
}

/// A client may be waiting for another client that never comes, so in the end we restart its
/// process.
fn end_clients(patience: Duration) {
    program::HAVE_CLIENTS_ENDED.set(true);
    all_machines().for_each(wait_until_serving);
    let deadline = now() + patience;
    let is_busy = |id: MachineID| program::with(id, |machine| machine.busy_clients > 0);
    while all_machines().any(is_busy) && now() < deadline {
        scheduler::sleep(POLL_INTERVAL);
    }
    for machine in all_machines().filter(|id| is_busy(*id)) {
        story::add_event(machine, "is restarted, because a client is still busy".into());
        program::shut_down(machine);
        wait_until_serving(machine);
    }
}

fn judge() {
    for machine in all_machines() {
        insist("the migration succeeds", machine, || {
            ask(machine, |it| plan().releases[program::own_release()].service.check_migrated(it))
        });
        insist("your `eventually`", machine, || {
            ask(machine, |it| observer::read(it, &plan().releases[program::own_release()].goals))
        });
    }
    observer::compare_from_now_on();
    // A probe gives all replicas one more entry to apply.
    insist(RECOVERS, 1, || ask(1, |replica| replica.probe_voters().map_err(|it| it.to_string())));
    for machine in all_machines() {
        insist(RECOVERS, machine, || observer::check_compared(machine));
    }
}
