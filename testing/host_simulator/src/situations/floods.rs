//! Loads of any shape: how long, how dense, how large and how costly are drawn independently, and over
//! orders of magnitude. Whatever a load has committed, the group has to get through, so we measure the
//! damage in time.

use crate::checks::liveness::{expect_service, machines};
use crate::checks::members::Change;
use crate::checks::{history, logs};
use crate::os::dice::{self, chance, one_of};
use crate::os::network;
use crate::os::scheduler::{self, MachineID, NEVER, check, count, now, trace};
use crate::scenario::{Kind, Scenario, scenario, set_quiet};
use crate::situations::steps::{IN_TIME, any_follower, millis, seconds};
use crate::workload::clients::Flood;
use crate::workload::ledger::{COSTS, WORKS_IN_COMMITS};
use crate::workload::program;
use little_raft_cluster::health::Phase;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The guarantee lets a replica send this many commands before it knows what they cost, plus
/// a little more than it has steadily had in flight.
const FIRST_COMMANDS: u32 = 32;
/// These only keep a run short.
const MAX_BYTES: u32 = 10_000_000;
const MAX_STEPS: u32 = 100;

#[derive(Debug)]
struct Load {
    writers: Vec<MachineID>,
    /// How many commands that cost nothing each writer keeps in flight just before the load.
    cheap_before: u32,
    commands: u32,
    /// The time over which the commands arrive. Zero is a single burst.
    length: Duration,
    bytes: u32,
    cost: Duration,
}

#[derive(Default)]
struct Tally {
    calls: Cell<u32>,
    successes: Cell<u32>,
}

impl Tally {
    fn add(&self, calls: u32, successes: u32) {
        self.calls.set(self.calls.get() + calls);
        self.successes.set(self.successes.get() + successes);
    }
}

/// Each order of magnitude is equally likely.
fn between(low: f64, high: f64) -> f64 {
    dice::within(low.ln()..=high.max(low).ln()).exp()
}

impl Load {
    /// Draws a load for which the guarantee holds.
    fn draw(members: &[MachineID], max_commands: u32) -> Load {
        let timeout = scenario().config.call_timeout;
        let writers = match dice::any(members.iter().copied()) {
            Some(writer) if chance(0.5) => vec![writer],
            _ => members.to_vec(),
        };
        let cheap_before = one_of([0, 0, 2, 16, 128]);
        // A probe may just have been in flight too.
        let at_risk = (FIRST_COMMANDS + cheap_before * 9 / 8 + 1) * writers.len() as u32;
        // Even the cheapest commands add up to a few timeouts.
        let cheapest = 4.0 / f64::from(max_commands);
        let dearest = 0.5 / f64::from(at_risk);
        let cost = timeout.mul_f64(between(cheapest.min(dearest), dearest));
        let length = if chance(0.4) { Duration::ZERO } else { timeout.mul_f64(between(0.03, 3.0)) };
        // The work that arrives, as a multiple of what the store can do meanwhile.
        let ratio = between(1.5, 100.0);
        let commands = (ratio * length.max(timeout / 2).div_duration_f64(cost)) as u32;
        let commands = commands.min(max_commands);
        let bytes = between(1.0, f64::from(MAX_BYTES / commands)) as u32;
        Load { writers, cheap_before, commands, length, bytes, cost }
    }

    /// Returns when the last command has been submitted. The tally fills as the calls end.
    fn offer(&self) -> Rc<Tally> {
        trace!("{self:?}");
        self.keep_cheap_commands_in_flight();
        let tally = Rc::<Tally>::default();
        let steps = if self.length.is_zero() { 1 } else { MAX_STEPS };
        let shares = steps * self.writers.len() as u32;
        for share in 0..shares {
            let writer = self.writers[share as usize % self.writers.len()];
            let commands = self.commands * (share + 1) / shares - self.commands * share / shares;
            let flood = Flood { commands, bytes: self.bytes, cost: self.cost };
            let tally = tally.clone();
            program::call(writer, 0, "client", move |client| {
                tally.add(commands, client.write_at_once(flood));
            });
            scheduler::sleep(self.length / shares);
        }
        tally
    }

    fn keep_cheap_commands_in_flight(&self) {
        let flood = Flood { commands: self.cheap_before, bytes: 0, cost: Duration::ZERO };
        for &writer in &self.writers {
            for _ in 0..if self.cheap_before > 0 { 4 } else { 0 } {
                program::ask(writer, 0, move |client| client.write_at_once(flood));
            }
        }
    }
}

fn members() -> Vec<MachineID> {
    let membership = logs::with(0, |logs| logs.membership()).unwrap_or_default();
    Vec::from_iter(machines(0, membership.members()))
}

/// Checks that each member answers a write and a read within this time.
fn expect_answers_within(time: Duration) {
    let deadline = now() + time;
    let unserved = Rc::new(Cell::new(members().len()));
    for machine in members() {
        let unserved = unserved.clone();
        program::call(machine, 0, "client", move |client| {
            while now() < deadline && !(client.write_one() && client.read_one()) {
                scheduler::sleep(time / 100);
            }
            unserved.set(unserved.get() - usize::from(now() < deadline));
        });
    }
    scheduler::watch(deadline, || unserved.get() == 0);
    let unserved = unserved.get();
    check!(unserved == 0, IN_TIME, "{time:?} after a load, {unserved} members answer no calls");
}

/// Gives every member an essential write and a read now and then, for this long.
fn probe_for(time: Duration) -> Rc<Tally> {
    let tally = Rc::<Tally>::default();
    let end = now() + time;
    scheduler::spawn("prober", {
        let tally = tally.clone();
        move || {
            while now() < end {
                scheduler::sleep(scenario().config.call_timeout / 20);
                for machine in members() {
                    let [writes, reads] = [tally.clone(), tally.clone()];
                    program::call(machine, 0, "operator", move |client| {
                        writes.add(1, client.write_as_operator().into());
                    });
                    program::call(machine, 0, "client", move |client| {
                        reads.add(1, client.read_one().into());
                    });
                }
            }
        }
    });
    tally
}

fn transfer_leadership_after(time: Duration) {
    scheduler::spawn("operator", move || {
        scheduler::sleep(time);
        let successor = any_follower();
        let transfer = Change::Transfer(successor);
        program::ask(successor, 0, move |client| client.change(&transfer));
    });
}

/// Checks all that we guarantee under overload.
pub(crate) fn any_load() {
    let timeout = scenario().config.call_timeout;
    let load = Load::draw(&members(), 12_000);
    count(if load.length.is_zero() { "bursts" } else { "lasting floods" });
    count(if load.writers.len() == 1 { "floods at one replica" } else { "floods at all replicas" });
    let probes = probe_for(load.length.max(timeout / 2));
    if chance(0.3) {
        count("leadership transfers during a flood");
        transfer_leadership_after(load.length.max(timeout / 2).mul_f64(dice::within(0.0..=1.0)));
    }
    let writes = load.offer();
    expect_answers_within(timeout + timeout / 10);
    scheduler::sleep(2 * timeout);

    let is_applied = |id: &&usize| history::with(0, |history| history.outcome_of(**id)).is_some();
    let applied = COSTS.take().keys().filter(is_applied).count() as u32;
    let unknown = applied - writes.successes.get();
    check!(10 * unknown <= applied, IN_TIME, "{unknown} of {applied} applied writes are unknown");
    let calls = probes.calls.get();
    let successes = probes.successes.get();
    let get_through = 100 * successes >= 95 * calls;
    check!(get_through, IN_TIME, "{successes} of {calls} essential writes and reads succeed");
}

/// Whether the guarantee covers an ordinary run. With a short timeout, a call can fail without any
/// load. Small limits can leave room for one command in a round trip, which is like a full link.
pub(crate) fn fits(scenario: &Scenario) -> bool {
    scenario.config.call_timeout >= 8 * scenario.election_timeout() && scenario.small_limits == 0.0
}

/// A load for a group with any such settings, which may be slow for other reasons too.
pub(crate) fn any_load_after_faults() {
    let timeout = scenario().config.call_timeout;
    count("floods after random faults");
    // The other clients' commands would count among the cheap ones.
    set_quiet(true);
    scheduler::sleep(2 * timeout);
    Load::draw(&members(), 1_000).offer();
    expect_answers_within(2 * timeout);
    COSTS.take();
    set_quiet(false);
}

/// The loads that `docs/limits.md` describes. They may stop the group for a while, but not for good,
/// and its replicas have to tell of their backlog.
pub(crate) fn load_beyond_the_guarantee() {
    let mut load = Load {
        writers: vec![dice::within(1..=3)],
        cheap_before: 0,
        commands: 3_000,
        length: Duration::ZERO,
        bytes: 0,
        cost: millis(25),
    };
    let has_backlog = match dice::within(0..4) {
        0 => {
            count("floods that are suddenly costly");
            load.cheap_before = 1_024;
            true
        }
        1 if scenario().kind != Kind::State => {
            count("floods whose work is in the commit");
            WORKS_IN_COMMITS.set(true);
            load.cost = millis(8);
            false
        }
        2 => {
            count("floods that fill all links");
            set_time_per_byte(Duration::from_micros(10));
            load = Load { writers: members(), length: seconds(20), bytes: 2_000, ..load };
            load.cost = Duration::ZERO;
            false
        }
        _ => {
            count("floods of very slow commands");
            load.cost = millis(700);
            true
        }
    };
    load.offer();
    if has_backlog {
        expect_warning_of_backlog();
    }
    expect_service(&BTreeSet::new());
    scheduler::sleep(seconds(1));
    for machine in members() {
        let backlog = program::ask(machine, 0, |client| client.health().overdue_backlog);
        check!(backlog == Some(None), IN_TIME, "m{machine} serves, and warns of {backlog:?}");
    }
    COSTS.take();
    WORKS_IN_COMMITS.take();
    set_time_per_byte(Duration::ZERO);
}

/// The load that has just arrived is over twice the calls' timeout of work.
fn expect_warning_of_backlog() {
    let timeout = scenario().config.call_timeout;
    for is_overdue in [false, true] {
        scheduler::sleep(timeout * 3 / 4);
        let health_of = |machine| program::ask(machine, 0, |client| client.health());
        let healths = Vec::from_iter(members().into_iter().filter_map(health_of));
        let furthest = healths.iter().map(|health| health.applied).max();
        // A store whose batch began an entry earlier than the others' is not ready until that ends.
        for health in healths.iter().filter(|health| Some(health.applied) == furthest) {
            let warns = health.overdue_backlog.is_some() && !health.warnings.is_empty();
            let is_right = health.phase == Phase::Serving && warns == is_overdue;
            check!(is_right, IN_TIME, "a replica has a backlog, and shows {health:?}");
        }
    }
}

fn set_time_per_byte(time: Duration) {
    for from in members() {
        for to in members() {
            network::with(|wires| {
                let link = wires.link(from, to);
                link.time_per_byte = time;
                link.slow_until = NEVER;
            });
        }
    }
}
