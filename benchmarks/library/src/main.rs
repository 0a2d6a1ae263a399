//! One process of the library as users deploy it, with TCP, a disk and the default settings. The
//! library has no protocol for remote clients, so its clients are threads in this process.
//!
//! Usage: `library DIR GROUPS STATE_BYTES plain|persistent CONTROL_ADDRESS LISTENING_ADDRESS
//! ADDRESS SEED...`
//!
//! `served` sends one line to the control address, and gets one back:
//!
//! * `leader`: which seed leads the first group, counting from 1, once all groups have a state.
//! * `write CLIENTS IN_FLIGHT MILLISECONDS`, and the same with `read`, `order` or `vec BYTES`: the
//!   elapsed time and the latency of each call, in microseconds. With a fourth number, a client
//!   pauses for up to that many milliseconds before each call.
//! * `spread IN_FLIGHT MILLISECONDS`: how many writes succeed in the groups that this process leads.
//! * `term`: the term of the first group.
//! * `snapshot`: an empty line, once this replica has taken one.

use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Error, Handle, Host, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};
use std::{env, thread};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const VALUE_BYTES: usize = 256;
/// From this many groups on, we use `Config::for_many_groups` instead of the default settings.
const MANY_GROUPS: usize = 64;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    latest: String,
    /// These only make the snapshots large.
    rows: BTreeMap<usize, String>,
    persistent_rows: imbl::OrdMap<usize, String>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String),
    Vec(Vec<u8>),
    Order(Order),
}

/// Its values take about 100 bytes.
#[derive(Serialize, Deserialize)]
struct Order {
    order_id: u64,
    customer: String,
    product: String,
    quantity: u32,
    price_cents: u64,
    currency: String,
    created_at: u64,
    is_gift: bool,
    coupon: Option<String>,
    address: String,
}

impl State for Store {
    type Command = Command;
    type Outcome = ();

    fn apply(&mut self, command: Command) {
        if let Command::Put(value) = command {
            self.latest = value;
        }
    }
}

fn main() -> Result<()> {
    let [_, dir, groups, state_bytes, map, control, listening, address, seeds @ ..] =
        &Vec::from_iter(env::args())[..]
    else {
        return Err("this program is started by `served`".into());
    };
    let host = Host::open_with(dir, "benchmark", address, Transport::tcp_at(listening))?;
    let groups: usize = groups.parse()?;
    let mut config = Config::new(seeds).bootstrapping();
    if groups >= MANY_GROUPS {
        config = config.for_many_groups();
    }
    // The snapshot of a large state takes longer than the default.
    config.call_timeout = Duration::from_secs(100);
    let rows = state_bytes.parse::<usize>()? / VALUE_BYTES;
    let mut replicas = Vec::new();
    for group in 0..groups {
        let mut store = Store { latest: value(), ..Store::default() };
        let rows = (0..rows).map(|row| (row, value()));
        match map.as_str() {
            "persistent" => store.persistent_rows.extend(rows),
            _ => store.rows.extend(rows),
        }
        replicas.push(host.start(&format!("group-{group}"), config.clone(), store)?);
    }
    let listener = TcpListener::bind(control)?;
    thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(|| {
                answer(stream, &replicas, seeds).map_err(|error| eprintln!("library: {error}"))
            });
        }
    });
    Ok(())
}

fn value() -> String {
    "7".repeat(VALUE_BYTES)
}

fn order() -> Order {
    Order {
        order_id: 4711,
        customer: "customer-0012345".into(),
        product: "product-00067890".into(),
        quantity: 3,
        price_cents: 12_999,
        currency: "EUR".into(),
        created_at: 1_800_000_000_000,
        is_gift: false,
        coupon: None,
        address: "1 Example Street, 12345 Exampletown".into(),
    }
}

fn answer(mut stream: TcpStream, replicas: &[Handle<Store>], seeds: &[String]) -> Result<()> {
    let mut request = String::new();
    BufReader::new(&stream).read_line(&mut request)?;
    let replica = &replicas[0];
    let response = match Vec::from_iter(request.split_whitespace())[..] {
        ["leader"] => {
            for replica in replicas {
                replica.read(|_| ()).wait()?;
            }
            let leader = replica.status().and_then(|status| status.leader);
            let address = leader.and_then(|id| replica.members().remove(&id));
            let position = seeds.iter().position(|seed| Some(seed) == address.as_ref());
            position.map_or(0, |position| position + 1).to_string()
        }
        ["snapshot"] => replica.snapshot().wait().map(|()| String::new())?,
        ["write", ref load @ ..] => {
            run(load, || replica.submit(Command::Put(value())), |write| write.wait())?
        }
        ["order", ref load @ ..] => {
            run(load, || replica.submit(Command::Order(order())), |write| write.wait())?
        }
        ["vec", size, ref load @ ..] => {
            // The branch predictor must not be able to guess them.
            let scramble = |at: usize| (at.wrapping_mul(2_654_435_761) >> 13) as u8;
            let bytes = Vec::from_iter((0..size.parse()?).map(scramble));
            run(load, || replica.submit(Command::Vec(bytes.clone())), |write| write.wait())?
        }
        ["spread", in_flight, milliseconds] => {
            let duration = Duration::from_millis(milliseconds.parse()?);
            spread(replicas, in_flight.parse()?, duration)?.to_string()
        }
        ["term"] => replica.health().term.to_string(),
        ["read", ref load @ ..] => {
            run(load, || replica.read(|store| store.latest.clone()), |read| read.wait().map(drop))?
        }
        _ => return Err(format!("unknown request {request:?}").into()),
    };
    Ok(writeln!(stream, "{response}")?)
}

/// Keeps writes in flight at each group that we lead, and returns how many there were.
fn spread(replicas: &[Handle<Store>], in_flight: usize, duration: Duration) -> Result<usize> {
    let end = Instant::now() + duration;
    let mut calls = VecDeque::new();
    for replica in replicas {
        if replica.status().is_some_and(|status| status.leader == Some(replica.id())) {
            calls.extend((0..in_flight).map(|_| (replica, replica.submit(Command::Put(value())))));
        }
    }
    let mut count = 0;
    while let Some((replica, call)) = calls.pop_front() {
        call.wait()?;
        count += 1;
        if Instant::now() < end {
            calls.push_back((replica, replica.submit(Command::Put(value()))));
        }
    }
    Ok(count)
}

/// Runs a thread for each client, which keeps its number of calls in flight.
fn run<Call>(
    load: &[&str], begin: impl Fn() -> Call + Sync,
    wait: impl Fn(Call) -> std::result::Result<(), Error> + Sync,
) -> Result<String> {
    let [clients, in_flight, milliseconds, max_pause @ ..] = load else {
        return Err("a load has 3 or 4 numbers".into());
    };
    let clients: usize = clients.parse()?;
    let in_flight: usize = in_flight.parse()?;
    let started = Instant::now();
    let end = started + Duration::from_millis(milliseconds.parse()?);
    let max_pause =
        max_pause.first().map(|it| it.parse().map(Duration::from_millis)).transpose()?;
    let next_call = || {
        if let Some(max_pause) = max_pause {
            thread::sleep(max_pause.mul_f64(fastrand::f64()));
        }
        (Instant::now(), begin())
    };
    let client = || {
        let mut calls = VecDeque::from_iter((0..in_flight).map(|_| next_call()));
        let mut latencies = Vec::new();
        while let Some((began, call)) = calls.pop_front() {
            wait(call)?;
            let now = Instant::now();
            latencies.push(now - began);
            if now < end {
                calls.push_back(next_call());
            }
        }
        Ok::<_, Error>(latencies)
    };
    let results = thread::scope(|scope| {
        let threads = Vec::from_iter((0..clients).map(|_| scope.spawn(client)));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("no client panics")))
    });
    let mut response = started.elapsed().as_micros().to_string();
    for latencies in results {
        for latency in latencies? {
            response.push(' ');
            response.push_str(&latency.as_micros().to_string());
        }
    }
    Ok(response)
}
