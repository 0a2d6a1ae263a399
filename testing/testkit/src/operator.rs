//! The course of a run. A careful operator starts the group, and then replaces members and rolls
//! out the new release, while the nemesis injects faults. Afterwards, the group has to recover.

use crate::engine::os::dice::{self, chance, one_of};
use crate::engine::os::network::{self, name_of};
use crate::engine::os::scheduler::{self, MachineID, NEVER, Time, check, count, now};
use crate::engine::os::volume::Volume;
use crate::engine::os::{self, disk, machines};
use crate::engine::settings::{all_machines, settings};
use crate::plan::{BadRelease, NEW, OLD, ReleaseID, plan};
use crate::program::{self, ask, name_of_release};
use crate::{nemesis, observer, story};
use little_raft_cluster::Config;
use little_raft_cluster::health::{Health, Phase};
use std::cell::Cell;
use std::time::Duration;

const RECOVERS: &str = "the group recovers";
/// Far longer than a healthy group takes for anything.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

thread_local! {
    /// The release that all machines get if a rollout has to end.
    static TARGET: Cell<ReleaseID> = const { Cell::new(OLD) };
}

/// Draws the settings of all replicas.
pub(crate) fn draw_config() -> Config {
    let mut config = Config::new((1..=plan().last_voter()).map(name_of));
    config.call_timeout = Duration::from_secs(one_of([1, 1, 2]));
    config.snapshot_bytes = one_of([4 << 10, 8 << 10, 32 << 10, 1 << 20]);
    config.catch_up_bytes = 16 << 10;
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
    } else if plan().has_upgrade() {
        upgrade();
    } else {
        maybe_replace(0.4);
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
    all_machines().skip(plan().last_voter()).for_each(add);
}

/// Repeats an attempt until it succeeds. It only has to once the faults have ended.
fn insist(invariant: &'static str, machine: MachineID, attempt: impl Fn() -> Result<(), String>) {
    let calm_since = now().max(settings().faults_end);
    let deadline = calm_since + PATIENCE.max(plan().duration());
    while let Err(reason) = attempt() {
        check!(now() < deadline, invariant, "we have waited in vain for m{machine}: {reason}");
        if plan().has_upgrade() && now() > calm_since + PATIENCE / 3 {
            provide_snapshot_for(machine);
        }
        scheduler::sleep(POLL_INTERVAL);
    }
}

/// Only a voter with the accepted release's data can make a snapshot. If a member is waiting for one
/// and there is no such voter, this does what the replicas' warnings advise.
fn provide_snapshot_for(machine: MachineID) {
    let health_of = |id| ask(id, |replica| Ok(replica.health()));
    let source = all_machines().find(|id| {
        health_of(*id).is_ok_and(|it| it.phase == Phase::Serving && it.is_release_accepted)
    });
    let is_waiting =
        health_of(machine).is_ok_and(|it| matches!(it.phase, Phase::Loading | Phase::Joining));
    if !is_waiting || source.is_some_and(|id| id <= plan().last_voter()) {
        return;
    }
    let lacks_target = |id: &MachineID| program::with(*id, |it| it.installed != TARGET.get());
    let remaining = Vec::from_iter(all_machines().filter(lacks_target));
    if !remaining.is_empty() {
        count("rollouts that were ended for a snapshot");
        install(TARGET.get(), &remaining);
    } else if let Some(learner) = source {
        count("learners that were promoted for a snapshot");
        story::add_event(learner, "is made a voter".into());
        // If this fails, we get here again.
        _ = ask(learner, move |replica| Ok(replica.add(&name_of(learner), true)));
    }
    scheduler::sleep(PATIENCE / 6);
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

fn maybe_replace(probability: f64) {
    let voters = plan().last_voter();
    let expendable = all_machines().filter(|machine| voters >= 3 || *machine > voters);
    let Some(victim) = dice::maybe(dice::any(expendable), probability) else { return };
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

fn wait_for_health(
    invariant: &'static str, machine: MachineID, is_wanted: impl Fn(&Health) -> bool,
) {
    insist(invariant, machine, || {
        let health = ask(machine, |replica| Ok(replica.health()))?;
        if is_wanted(&health) {
            Ok(())
        } else {
            Err(format!("it is {} {}", health.phase, health.reason))
        }
    });
}

fn upgrade() {
    let order = shuffled_machines();
    if order.len() > 1 && chance(0.5) {
        let canaries = &order[..dice::within(1..order.len())];
        roll_out(NEW, canaries);
        count("rollbacks");
        roll_out(OLD, canaries);
    }
    TARGET.set(NEW);
    if chance(0.2) {
        count("upgrades of all replicas at once");
        install(NEW, &order);
        all_machines().for_each(wait_until_serving);
    } else {
        roll_out(NEW, &order);
    }
    for machine in all_machines() {
        wait_for_health("the new release is accepted", machine, |health| {
            health.is_release_accepted
        });
    }
    count("upgrades");
    story::add_event(story::ALL, "have accepted the new release".into());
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

fn try_bad_release(BadRelease { machines, on_begin }: BadRelease) {
    const REJECTED: &str = "a bad release is rejected";
    let order = shuffled_machines();
    let (upgraded, others) = order.split_at(machines);
    if others.is_empty() {
        scheduler::sleep_until(settings().faults_end);
        end_clients(PATIENCE);
    }
    // A replica that needs a snapshot cannot be compared, and so could reject nothing.
    others.iter().copied().for_each(wait_until_serving);
    on_begin();
    install(NEW, upgraded);
    for &machine in upgraded {
        // If it has no command to apply again, even a bad release changes nothing.
        let is_harmless = |health: &Health| others.is_empty() && health.is_release_accepted;
        wait_for_health(REJECTED, machine, |it| it.phase == Phase::Rejected || is_harmless(it));
        if ask(machine, |replica| Ok(replica.health().is_release_accepted)) == Ok(true) {
            return;
        }
    }
    count("rejected releases");
    others.iter().copied().for_each(wait_until_serving);
    for &machine in upgraded {
        install(OLD, &[machine]);
        let_clients_work(1);
    }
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

/// Stops all of these machines, and then starts them with a release.
fn install(release: ReleaseID, ids: &[MachineID]) {
    for &id in ids {
        machines::with(id, |machine| machine.off_until = NEVER);
        program::shut_down(id);
    }
    for &id in ids {
        story::add_event(id, format!("is restarted with the {} release", name_of_release(release)));
        program::with(id, |machine| machine.installed = release);
        machines::with(id, |machine| machine.off_until = Time::ZERO);
    }
}

/// A client may be waiting for another one that never comes, so in the end we restart its process.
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
