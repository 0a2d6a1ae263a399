//! Injects the faults that a service has to live with.

use crate::engine::faults;
use crate::engine::os::dice::{self, chance};
use crate::engine::os::machines::{self, BEGINNING};
use crate::engine::os::scheduler::{self, MachineID, Time, count, now};
use crate::engine::os::{self, disk};
use crate::engine::settings::{all_machines, is_stormy, settings};
use crate::plan::plan;
use crate::{observer, program, story};
use std::time::Duration;

/// What the story says of a fault, and the function that injects it.
type Fault = (&'static str, fn(MachineID, Time));

/// These do the most harm in the middle of a write.
const CRASHES: [Fault; 2] =
    [("is killed, and stays down", faults::kill), ("loses its power", faults::cut_power)];

const TROUBLES: [Fault; 9] = [
    ("is paused", faults::pause),
    ("is cut off from the others", faults::isolate),
    ("can receive, but not send", faults::cut_outgoing),
    // This is the fault that most often makes a write succeed without its caller's knowledge.
    ("can send, but not receive", faults::cut_incoming),
    ("can send, but not receive", faults::cut_incoming),
    ("has a slow network", faults::delay_packets),
    ("has a slow disk", faults::slow_down_disk),
    ("has a hung disk", faults::hang_disk),
    ("has a full disk", faults::fill_disk),
];

/// Runs until the faults end. Most of them outlast `call_timeout`, so that callers notice.
pub(crate) fn run(call_timeout: Duration) {
    let interval = settings().election_timeout * dice::one_of([2, 3, 4]);
    // A run ends before its faults do if all voters have diverged.
    while is_stormy() && scheduler::is_alive() {
        let victim = dice::maybe(observer::leader(), 0.3);
        let victim = victim.unwrap_or_else(|| dice::within(all_machines()));
        let length =
            if chance(0.6) { dice::around(2 * call_timeout) } else { dice::up_to(interval) };
        match dice::within(0..20) {
            0 => cut_all_power(),
            1..6 => faults::trap(victim, None, dice::within(0..8), move || {
                inject(dice::one_of(CRASHES), victim, length);
            }),
            _ => inject(dice::one_of(TROUBLES), victim, length),
        }
        program::IS_CRASH_DUE.set(chance(0.2));
        if let Some(machine) = dice::any(all_machines().take(plan().wrong_clocks.unwrap_or(0))) {
            set_clock_wrong(machine);
        }
        scheduler::sleep_until(settings().faults_end.min(now() + dice::around(interval)));
    }
    for id in all_machines() {
        disk::with(id, |disk| disk.traps.clear());
        machines::with(id, |machine| machine.clock_origin = BEGINNING);
    }
}

fn inject((text, begin): Fault, victim: MachineID, length: Duration) {
    let until = settings().faults_end.min(now() + length);
    story::add_fault(victim, text, &format!(" until {:.3} s", until.as_secs_f64()));
    begin(victim, until);
}

fn cut_all_power() {
    story::add_fault(story::ALL, "lose their power for a moment", "");
    all_machines().for_each(os::cut_power);
}

fn set_clock_wrong(id: MachineID) {
    count("wrong clocks");
    let error = dice::up_to(Duration::from_secs(dice::one_of([10, 3600])));
    let is_ahead = chance(0.5);
    let direction = if is_ahead { "ahead" } else { "behind" };
    story::add_fault(id, "has a wrong clock", &format!(", which is {error:.1?} {direction}"));
    let origin = if is_ahead { BEGINNING + error } else { BEGINNING - error };
    machines::with(id, |machine| machine.clock_origin = origin);
}
