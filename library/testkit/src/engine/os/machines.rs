//! Each machine's power switch and wall clock, and the supervisor that restarts its program.

use super::dice;
use super::scheduler::{self, MachineID, NEVER, Time, count, is_alive, now};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

/// When all runs begin, as the time since 1970: on 15 January 2027, at 8:00 UTC.
pub const BEGINNING: Duration = Duration::from_secs(1_800_000_000);

pub struct Machine {
    /// The supervisor starts no process before this time.
    pub off_until: Time,
    /// What the machine's wall clock shows at the true time [`BEGINNING`].
    pub clock_origin: Duration,
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<MachineID, Machine>> = RefCell::default();
}

pub fn with<R>(machine: MachineID, use_it: impl FnOnce(&mut Machine) -> R) -> R {
    let new = Machine { off_until: Time::ZERO, clock_origin: BEGINNING };
    MACHINES.with_borrow_mut(|machines| use_it(machines.entry(machine).or_insert(new)))
}

/// The time since 1970 on the caller's machine.
pub fn wall_clock() -> Duration {
    with(scheduler::machine(), |machine| machine.clock_origin) + now()
}

/// Keeps a program running, as systemd does, until the caller's own process ends. `program` returns
/// the main function for the next start.
pub fn supervise<F: FnOnce() + 'static>(
    id: MachineID, max_delay: Duration, program: impl Fn() -> F,
) {
    while is_alive() {
        if now() >= with(id, |machine| machine.off_until) {
            count("starts");
            let process = scheduler::start_process(id, program());
            while scheduler::is_running(process) && is_alive() {
                scheduler::park(NEVER);
            }
            super::kill(process);
        }
        scheduler::sleep(dice::up_to(max_delay));
    }
}
