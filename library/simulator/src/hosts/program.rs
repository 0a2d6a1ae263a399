//! The program that each machine runs, and the supervisor that restarts it, like systemd.

use super::clients::{AnyClient, Client};
use super::history::HEALTHY;
use super::ledger::{Ledger, New, Old, Release};
use super::os::dice::{self, chance};
use super::os::network::name_of;
use super::os::scheduler::{self, MachineID, NEVER, Time, check, count, is_alive, now, trace};
use super::os::{self, scheduler::machine};
use super::scenario::{GroupID, STRANGER, group_name, scenario};
use little_raft::ReplicaID;
use little_raft_cluster::{Host, create};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::{Rc, Weak};

/// Its parent does not exist at first either.
pub(super) const DATA: &str = "/srv/data";
const CLUSTER: u64 = 7;

#[derive(Default)]
pub(super) struct Machine {
    /// The supervisor starts no process before then.
    pub(super) off_until: Time,
    /// Which release it starts next, and which it has started last.
    pub(super) has_new_release: bool,
    pub(super) runs_new_release: bool,
    pub(super) is_created: bool,
    /// The groups that have ever been started here.
    pub(super) groups: BTreeSet<GroupID>,
    pub(super) is_shutting_down: bool,
    clients: BTreeMap<GroupID, Weak<dyn AnyClient>>,
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<MachineID, Machine>> = RefCell::default();
}

pub(super) fn with<R>(machine: MachineID, use_it: impl FnOnce(&mut Machine) -> R) -> R {
    MACHINES.with_borrow_mut(|machines| use_it(machines.entry(machine).or_default()))
}

/// Uses a replica on a new thread of its process. Does nothing if it is not running.
pub(super) fn call(
    machine: MachineID, group: GroupID, name: &str, call: impl FnOnce(&dyn AnyClient) + 'static,
) {
    if let Some(client) = with(machine, |machine| machine.clients.get(&group)?.upgrade()) {
        scheduler::spawn_in(client.process(), name, move || call(&*client));
    }
}

/// Asks a machine's program to stop its replicas and exit.
pub(super) fn shut_down(machine: MachineID) {
    with(machine, |machine| machine.is_shutting_down = true);
    for group in 0..scenario().groups {
        call(machine, group, "signal", |client| client.stop());
    }
}

/// Keeps the program running until the caller's own process ends.
pub(super) fn supervise(id: MachineID) {
    while is_alive() {
        if now() >= with(id, |machine| machine.off_until) {
            let is_new = with(id, |machine| {
                machine.is_shutting_down = false;
                machine.runs_new_release = machine.has_new_release;
                machine.has_new_release
            });
            count("starts");
            trace!("starts the {} release on m{id}", if is_new { "new" } else { "old" });
            let main = if is_new { main::<New> } else { main::<Old> };
            let process = scheduler::start_process(id, main);
            while scheduler::is_running(process) && is_alive() {
                scheduler::park(NEVER);
            }
            os::kill(process);
        }
        scheduler::sleep(dice::up_to(scenario().election_timeout()));
    }
}

fn main<S: Release>() {
    match open() {
        Ok(host) => {
            let host = Rc::new(host);
            for group in 0..scenario().groups {
                let host = host.clone();
                scheduler::spawn("program", move || keep_running::<S>(host, group));
            }
        }
        Err(error) => {
            check_excused(&error, 0);
            os::kill(scheduler::process());
        }
    }
}

fn open() -> io::Result<Host> {
    let id = machine();
    if !with(id, |machine| machine.is_created) {
        // If an earlier attempt was interrupted, the operator cannot know how far it got.
        match create(DATA, CLUSTER.into(), id) {
            Ok(()) => with(id, |machine| machine.is_created = is_alive()),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    let typo = (id == 1 && scenario().has_typo).then(|| (50, "m50 :7000".into()));
    Host::open(DATA, addresses(id).chain(typo))
}

/// A machine is only told about those that were there before it, and has to learn about the rest.
fn addresses(id: ReplicaID) -> impl Iterator<Item = (ReplicaID, String)> {
    (1..=id.max(scenario().config.founders.len())).map(|id| (id, name_of(id)))
}

/// Starts a group again whenever it has stopped, or else ends the process.
fn keep_running<S: Release>(host: Rc<Host>, group: GroupID) {
    while is_alive() && !with(machine(), |machine| machine.is_shutting_down) {
        let earlier_errors = scheduler::errors();
        if let Err(error) = run_replica::<S>(&host, group) {
            check_excused(&error, earlier_errors);
            if chance(0.5) {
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

fn run_replica<S: Release>(host: &Host, group: GroupID) -> io::Result<()> {
    let scenario = scenario();
    let id = machine();
    // The initial state must only matter at a founder's first start.
    let is_first = !with(id, |machine| machine.groups.contains(&group));
    let is_founding = is_first && scenario.config.founders.contains(&id);
    let is_right = is_founding && scenario.odd_founder != Some(id);
    let ledger = if is_right { Ledger::initial(group) } else { Ledger::wrong(group) };
    let handle = host.start(&group_name(group), scenario.config.clone(), S::new(ledger))?;
    if !is_alive() {
        return Ok(());
    }
    let client = Rc::new(Client::new(handle, group));
    with(id, |machine| {
        machine.is_created = true;
        machine.groups.insert(group);
        machine.clients.insert(group, Rc::downgrade(&client) as Weak<dyn AnyClient>);
    });
    if with(id, |machine| machine.is_shutting_down) {
        client.stop();
    }
    for _ in 0..scenario.clients {
        let client = client.clone();
        scheduler::spawn("client", move || client.run());
    }
    client.subscribe();
    let result = client.handle.wait_until_stopped();
    let _ = client.read_stale(0);
    client.is_retired.set(true);
    scheduler::watch(NEVER, || !client.is_backing_up.get());
    result
}

/// The library catches a panic on a replica's thread, and only the text of its error says so.
pub(super) fn check_no_panic(error: &io::Error) {
    check!(!error.to_string().contains("panicked: "), "nothing panics", "{error}");
}

fn check_excused(error: &io::Error, earlier_errors: usize) {
    trace!("fails: {error}");
    check_no_panic(error);
    // None of our faults damages the files of a live machine.
    let is_excused = scheduler::errors() > earlier_errors && error.kind() != ErrorKind::InvalidData;
    check!(is_excused, HEALTHY, "{error}");
}

/// Runs a replica that has our addresses and the name of our first group, but either belongs to
/// another cluster or was given other founders. `replica_loop` checks that nobody talks to it.
pub(super) fn run_stranger() -> io::Result<()> {
    let mut config = scenario().config.clone();
    let is_other_cluster = chance(0.5) && config.founders.len() > 1;
    let id = if is_other_cluster { 1 } else { STRANGER };
    config.founders.insert(id);
    create(DATA, (CLUSTER + u64::from(is_other_cluster)).into(), id)?;
    let host = Host::open(DATA, addresses(1).chain([(id, name_of(STRANGER))]))?;
    let _handle = host.start(&group_name(0), config, Old::new(Ledger::initial(0)))?;
    scheduler::sleep_until(scenario().faults_end);
    Ok(())
}
