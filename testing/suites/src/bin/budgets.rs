//! Counts the allocations, system calls and hand-offs of a write in three replicas, and fails if one
//! is over its budget. Unlike times, these hardly depend on the machine.
//!
//! The program runs itself under `strace`, and prints a line after each round of writes, which
//! divides the trace. Heartbeats and timers only fall into some rounds, so we go by a cheap one.

#![allow(unreachable_pub)] // Only public methods are replicated.

use little_raft_cluster::{Config, Host, State, StoreResult};
use little_raft_methods::{Replicated, replicated};
use little_raft_sqlite::Database;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use std::alloc::System;
use std::collections::HashSet;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const COUNTS: [&str; 3] = ["allocations", "system calls", "hand-offs"];
/// The subject, the writes in a round, and the most of each count for a round. How a burst is
/// divided into entries depends on the scheduler, so there we only pin the allocations. Each budget
/// is 5 to 20 % above what we have measured, depending on how much that varies.
const BUDGETS: [(&str, usize, &[usize]); 4] = [
    ("library", 1, &[150, 31, 23]),
    ("sqlite", 1, &[240, 34, 23]),
    ("library", 1000, &[12_300]),
    ("sqlite", 1000, &[63_000]),
];
/// This lets the followers hear of the commit and apply it, which is a part of the cost.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Length {
    sum: usize,
}

impl State for Length {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, text: String) {
        self.sum += text.len();
    }
}

struct Notes {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE notes (text)"])]
impl Notes {
    pub fn add(&mut self, text: &str) -> little_raft_sqlite::Result<usize> {
        self.db.execute("INSERT INTO notes VALUES (?)", [text])
    }
}

/// While the machine is slow, every round lasts long enough for a timer to fall into it. So the
/// short rounds go on for several seconds, of which some are likely to be quiet.
fn round_count(writes: usize) -> usize {
    if writes == 1 { 400 } else { 50 }
}

fn main() -> StoreResult<()> {
    if let [_, subject, writes] = &Vec::from_iter(env::args())[..] {
        return run(subject, writes.parse()?);
    }
    let mut is_over = false;
    for (subject, writes, budgets) in BUDGETS {
        for ((name, mut rounds), budget) in COUNTS.iter().zip(trace(subject, writes)?).zip(budgets)
        {
            rounds.sort();
            let count = rounds[rounds.len() / 10];
            println!("{subject}, {writes} at once: {count} {name}, of at most {budget}");
            is_over |= count > *budget;
        }
    }
    if is_over { Err("a write has become more expensive".into()) } else { Ok(()) }
}

/// Returns each of the [`COUNTS`] for each round.
fn trace(subject: &str, writes: usize) -> StoreResult<[Vec<usize>; 3]> {
    let file = tempfile::NamedTempFile::new()?;
    let mut strace = Command::new("strace");
    strace
        .arg("-fo")
        .arg(file.path())
        .arg(env::current_exe()?)
        .args([subject, &writes.to_string()]);
    let output = strace.stderr(Stdio::inherit()).output().map_err(|_| "install strace")?;
    if !output.status.success() {
        return Err(format!("the run of {subject} has failed").into());
    }
    let printed = String::from_utf8(output.stdout)?;
    let trace = fs::read_to_string(file.path())?;
    let locks = locks(&trace);
    let count = |is_counted: &dyn Fn(&&str) -> bool| {
        let rounds = trace.split(" write(1,").take(round_count(writes));
        Vec::from_iter(rounds.map(|round| round.lines().skip(1).filter(is_counted).count()))
    };
    Ok([
        printed.lines().map(str::parse).collect::<Result<_, _>>()?,
        // Waiting counts as a hand-off instead, and only some machines need a call for the time.
        count(&|line| {
            !["resumed>", "futex(", "sched_yield(", "clock_"].iter().any(|it| line.contains(it))
        }),
        count(&|line| match futex_call(line, "FUTEX_WAKE") {
            Some((address, _)) => !locks.contains(address),
            None => line.contains("sendto("),
        }),
    ])
}

/// Returns the addresses of the futexes that are locks. Waking a thread at a lock is no hand-off:
/// how often two threads meet there depends on the machine.
///
/// The mutexes of Rust and of glibc always wait for the value 2, which means "contended". A
/// condition variable waits for a counter, and a parked thread for -1.
fn locks(trace: &str) -> HashSet<&str> {
    let waits = || trace.lines().filter_map(|line| futex_call(line, "FUTEX_WAIT"));
    let mut locks = HashSet::from_iter(waits().map(|(address, _)| address));
    for (address, _) in waits().filter(|(_, value)| *value != "2") {
        locks.remove(address);
    }
    locks
}

/// Returns the address and the value, if this line of the trace begins that operation on a futex.
fn futex_call<'a>(line: &'a str, operation: &str) -> Option<(&'a str, &'a str)> {
    let (_, call) = line.split_once("futex(")?;
    let mut arguments = call.split(", ");
    let address = arguments.next()?;
    let name = arguments.next()?;
    let value = arguments.next()?;
    name.starts_with(operation).then_some((address, value))
}

fn run(subject: &str, writes: usize) -> StoreResult<()> {
    // While a disk is slow, the log is written on a thread of its own, which raises all counts.
    let dir = test_support::dir_in_memory();
    let addresses = [(); 3].map(|()| test_support::free_address());
    let mut config = Config::new(&addresses).bootstrapping().for_many_groups();
    config.call_timeout = Duration::from_secs(60);
    let hosts = addresses.iter().map(|it| Host::open(dir.path().join(it), "budgets", it));
    if subject == "library" {
        let replicas = hosts.map(|host| host?.start("main", config.clone(), Length::default()));
        let replicas = replicas.collect::<io::Result<Vec<_>>>()?;
        repeat(round_count(writes), || {
            let leader = replicas.iter().find(|it| it.leader().as_deref() == Some(it.address()));
            let leader = leader.unwrap_or(&replicas[0]);
            let calls = Vec::from_iter((0..writes).map(|_| leader.submit("milk".into())));
            Ok(calls.into_iter().try_for_each(|call| call.wait())?)
        })
    } else {
        let nodes = hosts.map(|host| Replicated::<Notes>::start(&host?, "main", config.clone()));
        let nodes = nodes.collect::<io::Result<Vec<_>>>()?;
        repeat(round_count(writes), || {
            let leader = nodes.iter().find(|it| it.leading_term().is_some());
            let leader = leader.unwrap_or(&nodes[0]).client();
            let calls = Vec::from_iter((0..writes).map(|_| leader.add("milk")));
            calls.into_iter().try_for_each(|call| Ok(call.wait()?.map(drop)?))
        })
    }
}

/// Prints the allocations of each round.
fn repeat(rounds: usize, round: impl Fn() -> StoreResult<()>) -> StoreResult<()> {
    for _ in 0..rounds {
        let region = Region::new(ALLOCATOR);
        round()?;
        thread::sleep(PAUSE);
        let change = region.change();
        println!("{}", change.allocations + change.reallocations);
    }
    Ok(())
}
