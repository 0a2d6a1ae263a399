//! Rolling upgrades, one process at a time, while clients write.

#[path = "support/seats.rs"]
mod seats;

use little_raft_node::cli::serve_with;
use little_raft_node::{Call, CallError, Client, Connect, NodeID, replicated};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use seats::{three, three_by_mistake, two};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};
use tempfile::TempDir;
use test_support::free_address;

macro_rules! version {
    ($module:ident, $($field:tt)*) => {
        mod $module {
            use super::*;

            /// Used both as a method's argument and as part of the state.
            #[derive(Clone, Debug, Default, Serialize, Deserialize)]
            pub struct Order {
                $($field)*
                pub number: u64,
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Orders {
                orders: BTreeMap<u64, Vec<Order>>,
            }

            #[replicated]
            impl Orders {
                pub fn place(&mut self, client: u64, order: Order) -> usize {
                    let orders = self.orders.entry(client).or_default();
                    orders.push(order);
                    orders.len()
                }

                pub fn numbers(&self, client: u64) -> Vec<u64> {
                    let orders = self.orders.get(&client).into_iter().flatten();
                    orders.map(|order| order.number).collect()
                }
            }

            #[allow(clippy::needless_update)] // Only the new version has another field.
            /// Places orders until it is told to stop. Returns how many.
            pub fn write(addresses: Vec<String>, client: u64, stop: &AtomicBool, count: &AtomicU64) -> u64 {
                let orders = OrdersClient::connect(addresses);
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        assert_eq!(orders.numbers(client).wait(), Ok((0..number).collect()));
                        return number;
                    }
                    let call = orders.place(client, Order { number, ..Order::default() });
                    assert_eq!(result(&call), Ok(number as usize + 1));
                    count.fetch_add(1, Ordering::Relaxed);
                }
                unreachable!()
            }
        }
    };
}

version!(old,);
// The new field comes first, which shifts all the others.
version!(new, #[serde(default)] pub urgent: Option<bool>,);

macro_rules! laundry {
    ($module:ident, $grams:ty, [$($variant:tt)*], $($method:tt)*) => {
        mod $module {
            use super::*;

            #[derive(Clone, Serialize, Deserialize)]
            #[serde(tag = "kind")]
            pub enum Fabric {
                $($variant)*
                Cotton,
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Laundry {
                washed: Vec<(Fabric, $grams)>,
            }

            #[replicated]
            impl Laundry {
                pub fn wash(&mut self, fabric: Fabric, grams: $grams) -> usize {
                    self.washed.push((fabric, grams));
                    self.washed.len()
                }

                $($method)*
            }
        }
    };
}

laundry!(cotton, u16, [],);
laundry! {
    wool, Option<u32>, [Wool,],
    pub fn wash_any(&mut self, fabric: Fabric, grams: Option<u32>) -> usize {
        self.wash(fabric, grams)
    }
}

/// A state that takes forever to load.
#[derive(Clone, Serialize, Deserialize)]
pub struct Endless;

impl Default for Endless {
    fn default() -> Endless {
        let _ = writeln!(std::io::stderr(), "loads");
        loop {
            thread::sleep(Duration::from_secs(1));
        }
    }
}

#[replicated]
impl Endless {}

/// Not a test: the program of a node, which the test below runs as a process of its own.
#[test]
#[ignore = "runs in a process of its own"]
fn node() {
    let arguments = env::var("NODE_ARGUMENTS").expect("only another test runs this one");
    let arguments: Vec<String> = arguments.split(' ').map(str::to_string).collect();
    let result = match env::var("NODE_VERSION").as_deref() {
        Ok("old") => serve_with::<old::Orders>(&arguments),
        Ok("cotton") => serve_with::<cotton::Laundry>(&arguments),
        Ok("wool") => serve_with::<wool::Laundry>(&arguments),
        Ok("endless") => serve_with::<Endless>(&arguments),
        Ok("two seats") => serve_with::<two::Seats>(&arguments),
        Ok("three seats") => serve_with::<three::Seats>(&arguments),
        Ok("three seats by mistake") => serve_with::<three_by_mistake::Seats>(&arguments),
        _ => serve_with::<new::Orders>(&arguments),
    };
    if let Err(error) = result {
        let _ = writeln!(std::io::stderr(), "{error}");
        std::process::exit(1);
    }
}

/// Three nodes, each in a process of its own.
struct Servers {
    directory: TempDir,
    addresses: BTreeMap<u64, String>,
    processes: BTreeMap<u64, Child>,
    client: Client,
}

impl Servers {
    fn new(version: &str) -> Servers {
        let addresses: BTreeMap<_, _> = (1..=3).map(|id| (id, free_address())).collect();
        let client = Client::connect(addresses.values().cloned());
        let directory = tempfile::tempdir().unwrap();
        let mut servers = Servers { directory, addresses, processes: BTreeMap::new(), client };
        for id in 1..=3 {
            servers.start(id, version);
        }
        servers
    }

    fn start(&mut self, id: u64, version: &str) {
        let nodes = self.addresses.iter().map(|(id, address)| format!("{id}={address}"));
        let nodes = nodes.collect::<Vec<_>>().join(",");
        let data = self.directory.path().join(id.to_string());
        let errors = File::options().create(true).append(true).open(self.errors()).unwrap();
        let process = Command::new(env::current_exe().unwrap())
            .args(["--exact", "upgrade::node", "--ignored", "--nocapture"])
            .env("NODE_VERSION", version)
            .env(
                "NODE_ARGUMENTS",
                format!("--bootstrap --id {id} --data {} --nodes {nodes}", data.display()),
            )
            .stderr(errors)
            .spawn()
            .unwrap();
        self.processes.insert(id, process);
    }

    /// Where all nodes write their errors.
    fn errors(&self) -> PathBuf {
        self.directory.path().join("errors")
    }

    /// Stops a node as an operator does, and starts another version of the program.
    fn upgrade(&mut self, id: u64, version: &str) {
        let process = self.processes.get_mut(&id).unwrap();
        kill_process(Pid::from_child(process), Signal::TERM).unwrap();
        process.wait().unwrap();
        self.start(id, version);
    }

    /// Waits until all nodes are up and nearly caught up, as `docs/upgrading.md` says.
    fn wait_until_complete(&self) {
        if let Err(error) = self.wait("60") {
            panic!("{error}{}", fs::read_to_string(self.errors()).unwrap());
        }
    }

    /// Runs the command `wait`.
    fn wait(&self, seconds: &str) -> Result<(), String> {
        let arguments = ["wait", seconds, "--nodes", &self.addresses[&1]].map(str::to_string);
        serve_with::<old::Orders>(&arguments).map_err(|error| error.to_string())
    }

    /// Waits until the status names this node, which runs an older program than the others.
    fn wait_for_old_program(&self, old: u64) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            // Only a leader with the new program knows what the old one lacks.
            let _ = self.client.transfer_leadership(1).wait();
            let status = self.client.status().wait().unwrap();
            if status.to_string().contains(&format!("node {old} runs an older version")) {
                return;
            }
            assert!(Instant::now() < deadline, "{status}");
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in self.processes.values_mut() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Waits for the result of a call, however long it takes.
fn result<R: DeserializeOwned>(call: &Call<R>) -> Result<R, CallError> {
    loop {
        match call.wait() {
            Err(CallError::Unknown) => {}
            result => return result,
        }
    }
}

#[test]
fn a_new_field_loses_nothing_and_the_way_back_is_open() {
    let mut servers = Servers::new("old");
    let list: Vec<String> = servers.addresses.values().cloned().collect();
    let stop = AtomicBool::new(false);
    let count = AtomicU64::new(0);
    thread::scope(|scope| {
        let old = scope.spawn(|| old::write(list.clone(), 1, &stop, &count));
        let new = scope.spawn(|| new::write(list.clone(), 2, &stop, &count));
        for version in ["new", "old"] {
            for id in 1..=3 {
                servers.wait_until_complete();
                let goal = count.load(Ordering::Relaxed) + 50;
                while count.load(Ordering::Relaxed) < goal
                    && !old.is_finished()
                    && !new.is_finished()
                {
                    thread::sleep(Duration::from_millis(5));
                }
                servers.upgrade(id, version);
            }
        }
        servers.wait_until_complete();
        stop.store(true, Ordering::Relaxed);
        assert!(old.join().unwrap() > 0 && new.join().unwrap() > 0);
    });
}

#[test]
fn a_new_variant_in_a_new_method_is_refused_until_all_nodes_are_new() {
    use wool::Fabric::{Cotton, Wool};
    let mut servers = Servers::new("cotton");
    let laundry = wool::LaundryClient::with(servers.client.clone());
    let new_arguments = [(Wool, Some(1)), (Cotton, None), (Cotton, Some(100_000))];
    let mut washed = 1;
    assert_eq!(result(&laundry.wash(Cotton, Some(1))), Ok(washed));
    for id in 1..=2 {
        servers.upgrade(id, "wool");
        for leader in [3, 1] {
            servers.wait_until_complete();
            servers.client.transfer_leadership(leader).wait().unwrap();
            for (fabric, grams) in new_arguments.clone() {
                // The calls before and after the rejected one still run, in order.
                let before = laundry.wash(Cotton, Some(1));
                let new = laundry.wash_any(fabric, grams);
                let after = laundry.wash(Cotton, Some(1));
                let Err(CallError::NotDone(reason)) = new.wait() else { panic!("{new:?}") };
                assert!(reason.contains("`wash_any` cannot be called yet"), "{reason}");
                assert_eq!(result(&before), Ok(washed + 1));
                assert_eq!(result(&after), Ok(washed + 2));
                washed += 2;
            }
        }
    }
    // An old leader does not propose what it cannot read.
    servers.client.transfer_leadership(3).wait().unwrap();
    for (fabric, grams) in new_arguments.clone() {
        let new = laundry.wash(fabric, grams);
        let Err(CallError::NotDone(reason)) = new.wait() else { panic!("{new:?}") };
        assert!(reason.contains("cannot read the arguments of `wash`"), "{reason}");
    }

    // An unresponsive old node blocks no other calls, but still keeps the new method disabled.
    servers.client.transfer_leadership(1).wait().unwrap();
    let frozen = Pid::from_child(&servers.processes[&3]);
    kill_process(frozen, Signal::STOP).unwrap();
    // A signal takes a moment.
    waitpid(Some(frozen), WaitOptions::UNTRACED).unwrap();
    washed += 1;
    assert_eq!(laundry.wash(Cotton, Some(1)).wait(), Ok(washed));
    assert!(matches!(laundry.wash_any(Wool, None).wait(), Err(CallError::NotDone(_))));
    let deadline = Instant::now() + Duration::from_secs(60);
    while !servers.wait("0").unwrap_err().contains("unreachable") {
        assert!(Instant::now() < deadline, "the leader does not notice the frozen node");
    }
    kill_process(frozen, Signal::CONT).unwrap();
    servers.wait_until_complete();

    servers.upgrade(3, "wool");
    servers.wait_until_complete();
    washed += 1;
    let deadline = Instant::now() + Duration::from_secs(60);
    while result(&laundry.wash_any(Wool, None)) != Ok(washed) {
        assert!(Instant::now() < deadline, "the new method is not enabled");
    }
    for (fabric, grams) in new_arguments {
        washed += 1;
        assert_eq!(result(&laundry.wash(fabric, grams)), Ok(washed));
    }
}

#[test]
fn an_old_node_stops_at_a_variant_that_came_too_early_and_goes_on_with_the_new_program() {
    use wool::Fabric::{Cotton, Wool};
    let mut servers = Servers::new("cotton");
    let laundry = wool::LaundryClient::with(servers.client.clone());
    assert_eq!(result(&laundry.wash(Cotton, Some(1))), Ok(1));
    for id in 1..=2 {
        servers.upgrade(id, "wool");
        servers.wait_until_complete();
    }
    servers.client.transfer_leadership(1).wait().unwrap();
    assert_eq!(result(&laundry.wash(Wool, Some(1))), Ok(2));
    assert!(!servers.processes.get_mut(&3).unwrap().wait().unwrap().success());
    let errors = fs::read_to_string(servers.errors()).unwrap();
    assert!(errors.contains("`wash` whose arguments this program cannot read"), "{errors}");

    servers.start(3, "wool");
    servers.wait_until_complete();
    servers.client.transfer_leadership(3).wait().unwrap();
    assert_eq!(result(&laundry.wash(Wool, Some(1))), Ok(3));
}

/// Customers arrive one at a time, and each wants three seats. Returns how many each got.
fn sell(seats: &two::SeatsClient, stop: &AtomicBool, count: &AtomicU64) -> Vec<u32> {
    let mut sold = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let customer = format!("customer {}", sold.len());
        let mut held = 0;
        for _ in 0..3 {
            held += u32::from(result(&seats.hold(&customer)).unwrap());
        }
        sold.push(held);
        count.fetch_add(1, Ordering::Relaxed);
    }
    sold
}

/// Lets the customers buy while `run` runs. Returns how many seats each got.
fn while_seats_are_sold(seats: &two::SeatsClient, run: impl FnOnce(&AtomicU64)) -> Vec<u32> {
    let stop = AtomicBool::new(false);
    let count = AtomicU64::new(0);
    thread::scope(|scope| {
        let sold = scope.spawn(|| sell(seats, &stop, &count));
        let result = catch_unwind(AssertUnwindSafe(|| {
            run(&count);
            wait_for_more(&count);
        }));
        // Stop even after a failure, or the scope would never return.
        stop.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic));
        sold.join().unwrap()
    })
}

fn wait_for_more(count: &AtomicU64) {
    let goal = count.load(Ordering::Relaxed) + 50;
    let deadline = Instant::now() + Duration::from_secs(60);
    while count.load(Ordering::Relaxed) < goal {
        assert!(Instant::now() < deadline, "no seats are sold");
        thread::sleep(Duration::from_millis(5));
    }
}

fn assert_kept(seats: &two::SeatsClient, sold: &[u32]) {
    for (number, held) in sold.iter().enumerate() {
        assert_eq!(seats.held(&format!("customer {number}")).wait(), Ok(*held));
    }
}

#[test]
fn a_rule_changes_for_all_nodes_at_once() {
    let mut servers = Servers::new("two seats");
    let seats = two::SeatsClient::with(servers.client.clone());
    let sold = while_seats_are_sold(&seats, |count| {
        for id in 1..=3 {
            servers.wait_until_complete();
            wait_for_more(count);
            if id == 3 {
                servers.wait_for_old_program(id);
            }
            servers.upgrade(id, "three seats");
        }
        servers.wait_until_complete();
        let deadline = Instant::now() + Duration::from_secs(60);
        for number in 0.. {
            let customer = format!("early bird {number}");
            if (0..3).all(|_| seats.hold(&customer).wait() == Ok(true)) {
                break;
            }
            assert!(Instant::now() < deadline, "the rule does not change");
        }
    });
    assert_kept(&seats, &sold);
    assert!(sold.is_sorted(), "the rule has changed more than once: {sold:?}");
    assert_eq!((sold.first(), sold.last()), (Some(&2), Some(&3)));
}

#[test]
fn a_node_whose_rule_was_changed_by_mistake_stops() {
    let mut servers = Servers::new("two seats");
    let seats = two::SeatsClient::with(servers.client.clone());
    let sold = while_seats_are_sold(&seats, |count| {
        servers.wait_until_complete();
        wait_for_more(count);
        let leader = servers.client.status().wait().unwrap().leader().unwrap().into();
        servers.upgrade(leader, "three seats by mistake");
        assert!(!servers.processes.get_mut(&leader).unwrap().wait().unwrap().success());
        let errors = fs::read_to_string(servers.errors()).unwrap();
        assert!(errors.contains("`hold` returned a different result on this node"), "{errors}");
        let status = servers.client.status().wait().unwrap();
        let told = status.best().unwrap().stopped.get(&NodeID(leader)).cloned().unwrap_or_default();
        assert!(told.contains("`hold` returned a different result"), "{status}");

        // With the right program, the node recovers.
        servers.start(leader, "two seats");
        servers.wait_until_complete();
        assert!(servers.client.status().wait().unwrap().best().unwrap().stopped.is_empty());
    });
    assert_kept(&seats, &sold);
    assert!(sold.iter().all(|held| *held == 2), "a wrong node has answered: {sold:?}");
}

#[test]
fn a_node_that_loads_its_state_can_be_stopped() {
    let mut servers = Servers::new("endless");
    let deadline = Instant::now() + Duration::from_secs(60);
    while fs::read_to_string(servers.errors()).unwrap().matches("loads").count() < 3 {
        assert!(Instant::now() < deadline, "the nodes do not start");
        thread::sleep(Duration::from_millis(5));
    }
    for process in servers.processes.values_mut() {
        kill_process(Pid::from_child(process), Signal::TERM).unwrap();
        while process.try_wait().unwrap().is_none() {
            assert!(Instant::now() < deadline, "a node does not stop");
            thread::sleep(Duration::from_millis(5));
        }
    }
}
