//! The program that each machine runs: a host with one replica, and the user's clients and tasks.

use crate::engine::os::network::name_of;
use crate::engine::os::scheduler::{self, MachineID, NEVER, ProcessID, check, is_alive, machine};
use crate::engine::os::{self, dice};
use crate::engine::settings::{is_stormy, settings};
use crate::plan::{Closure, NEW, OLD, ReleaseID, Replica, plan};
use crate::story;
use little_raft_cluster::health::Phase;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Host};
use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The name of the threads that run the user's tasks.
const TASK: &str = "task";

pub(crate) const REPLICAS_AGREE: &str = "replicas agree";

/// The user's values, one of each type.
pub(crate) type Values = BTreeMap<TypeId, Rc<dyn Any>>;

#[derive(Clone, Default)]
pub(crate) struct Machine {
    /// Which release the machine starts next, and which it started last.
    pub(crate) installed: ReleaseID,
    pub(crate) running: ReleaseID,
    /// How many of its clients are in the middle of a step.
    pub(crate) busy_clients: usize,
    replica: Option<(ProcessID, Weak<dyn Replica>)>,
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<MachineID, Machine>> = RefCell::default();
    static MEMORY: RefCell<BTreeMap<ProcessID, Values>> = RefCell::default();
    pub(crate) static IS_BOOTSTRAPPED: Cell<bool> = const { Cell::new(false) };
    pub(crate) static IS_UPGRADED: Cell<bool> = const { Cell::new(false) };
    pub(crate) static HAVE_CLIENTS_ENDED: Cell<bool> = const { Cell::new(false) };
    /// The earliest time at which we pause another task.
    static NEXT_PAUSE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Set by the nemesis, for the next client that touches something outside.
    pub(crate) static IS_CRASH_DUE: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn with<R>(machine: MachineID, use_it: impl FnOnce(&mut Machine) -> R) -> R {
    MACHINES.with_borrow_mut(|machines| use_it(machines.entry(machine).or_default()))
}

pub(crate) fn with_memory<R>(use_it: impl FnOnce(&mut Values) -> R) -> R {
    MEMORY.with_borrow_mut(|memory| use_it(memory.entry(scheduler::process()).or_default()))
}

/// The release of the caller's process, as long as that process is alive.
pub(crate) fn own_release() -> ReleaseID {
    with(machine(), |machine| machine.running)
}

pub(crate) fn name_of_release(release: ReleaseID) -> &'static str {
    if release == NEW { "new" } else { "old" }
}

/// Uses a replica on a thread of its process, and waits for the result.
pub(crate) fn ask<R: 'static>(
    machine: MachineID, question: impl FnOnce(&dyn Replica) -> Result<R, String> + 'static,
) -> Result<R, String> {
    let answer = with(machine, |machine| machine.replica.clone()).and_then(|(process, replica)| {
        let ask = move || Some(question(&*replica.upgrade()?));
        let answer = scheduler::run_in(process, ask)?;
        if scheduler::is_running(process) { answer } else { None }
    });
    answer.unwrap_or_else(|| Err("the replica is not running".into()))
}

/// Ends a machine's process, cleanly if it has got as far as starting its replica.
pub(crate) fn shut_down(machine: MachineID) {
    let processes = scheduler::processes_on(machine);
    let _ = ask(machine, |replica| {
        replica.stop();
        Ok(())
    });
    processes.into_iter().for_each(os::kill);
}

/// Not part of the public API. Kills the calling client's process if the nemesis wants that.
pub fn crash_now_and_then() {
    if scheduler::is_interruptible() && is_stormy() && dice::chance(0.5) && IS_CRASH_DUE.take() {
        story::add_fault(machine(), "is killed right after it has used `outside`", "");
        os::kill(scheduler::process());
        scheduler::unwind_if_killed();
    }
}

/// Sometimes pauses the leader just after one of its tasks has submitted a write. That is the worst
/// moment for a pause, because the task's decision is stale by the time it is replicated. Random
/// pauses hardly ever hit this moment.
pub(crate) fn pause_task_now_and_then() {
    let now = scheduler::now();
    let is_due = is_stormy() && now >= NEXT_PAUSE.get() && scheduler::thread_name() == TASK;
    if is_due && dice::chance(0.5) {
        // The pause is long enough for a successor to be elected, and to make decisions of its own.
        let length = 4 * settings().election_timeout;
        let until = settings().faults_end.min(now + length);
        NEXT_PAUSE.set(until + 2 * length);
        let detail = format!(" until {:.3} s", until.as_secs_f64());
        story::add_fault(machine(), "leads, and is paused just as a task submits", &detail);
        scheduler::pause(scheduler::process(), until);
        scheduler::sleep_until(until);
    }
}

/// Keeps the program running. Its clients rest for about `think_time` between two steps.
pub(crate) fn supervise(id: MachineID, config: &Config, think_time: Duration) {
    let (election_timeout, _) = config.election_timeout_range;
    os::machines::supervise(id, election_timeout, || {
        let release = with(id, |machine| {
            machine.running = machine.installed;
            machine.busy_clients = 0;
            machine.running
        });
        let config = config.clone();
        move || {
            if let Err(error) = serve(release, config, think_time) {
                check_excused(error);
            }
            os::kill(scheduler::process());
        }
    });
}

fn serve(release: ReleaseID, config: Config, think_time: Duration) -> io::Result<()> {
    // The secret "none" turns encryption off, which would be slow in the user's unoptimized tests.
    let transport = Transport::tcp().with_secret("none")?;
    let host = Host::open_with("/srv/data", "simulated", &name_of(machine()), transport)?;
    let config = if IS_BOOTSTRAPPED.get() { config } else { config.bootstrapping() };
    let replica = plan().releases[release].service.start(&host, config)?;
    if !is_alive() {
        return Ok(());
    }
    let running = (scheduler::process(), Rc::downgrade(&replica));
    with(machine(), |machine| machine.replica = Some(running));
    for number in 0..plan().releases[release].clients.len() {
        repeat("client", &replica, think_time, move |replica| {
            if IS_BOOTSTRAPPED.get() && !HAVE_CLIENTS_ENDED.get() {
                with(machine(), |machine| machine.busy_clients += 1);
                take_step(&plan().releases[release].clients[number], replica);
                with(machine(), |machine| machine.busy_clients -= 1);
            }
        });
    }
    for number in 0..plan().releases[release].tasks.len() {
        repeat(TASK, &replica, think_time, move |it| {
            take_step(&plan().releases[release].tasks[number], it)
        });
    }
    repeat("client", &replica, Duration::from_millis(300), move |replica| {
        check_health(replica, release)
    });
    scheduler::spawn("reaper", {
        let replica = replica.clone();
        move || {
            scheduler::sleep_until(NEVER);
            replica.stop();
            // Dropping a replica blocks, which the clients must not do while they unwind.
            scheduler::watch(NEVER, || Rc::strong_count(&replica) == 1);
            drop(with_memory(std::mem::take));
        }
    });
    replica.wait_until_stopped()
}

/// Starts a thread that calls `step` until its process dies.
fn repeat(
    name: &str, replica: &Rc<dyn Replica>, pause: Duration, step: impl Fn(&dyn Replica) + 'static,
) {
    let replica = replica.clone();
    scheduler::spawn(name, move || {
        scheduler::become_interruptible();
        loop {
            scheduler::sleep(dice::around(pause));
            scheduler::unwind_if_killed();
            step(&*replica);
        }
    });
}

fn take_step(step: &Closure, replica: &dyn Replica) {
    step(replica.for_clients());
    scheduler::unwind_if_killed();
}

fn check_health(replica: &dyn Replica, release: ReleaseID) {
    let health = replica.health();
    check!(
        (health.phase != Phase::Diverged && !health.is_disputed) || plan().bad_release.is_some(),
        REPLICAS_AGREE,
        "{}",
        health.reason
    );
    let is_too_late_to_roll_back = release == OLD && IS_UPGRADED.get();
    check!(
        health.phase != Phase::Outdated || is_too_late_to_roll_back,
        "each release can read what the group has written",
        "{}\nUntil the rollout is complete, the new release must write nothing that the old \
         release lacks, so only use a new command or field once `is_upgraded()`. The new release \
         must also read everything that the old release has written.",
        health.reason
    );
}

fn check_excused(error: io::Error) {
    story::add_event(machine(), format!("exits: {error}"));
    // None of our faults damages a file.
    let is_excused = scheduler::errors() > 0 && error.kind() != ErrorKind::InvalidData;
    // A stop gives up on a disk that hangs.
    check!(
        is_excused || error.kind() == ErrorKind::TimedOut,
        "replicas only stop for a fault",
        "{error}"
    );
}
