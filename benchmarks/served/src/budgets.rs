//! Checks that a write costs kv no more instructions and allocations than it used to.
//!
//! Throughput varies too much between runs to show a regression of ten percent, but on an idle
//! machine these counts are much steadier. We run the three real servers under callgrind several
//! times: briefly, to see what starting and stopping cost, then idle, to see what the timers cost,
//! and then once for each load. What remains after subtracting the first two is the cost of the load.

use crate::load::{Load, Result};
use crate::process::{Process, under_callgrind};
use crate::{System, etcd};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const BUDGETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../write-budgets.json");
/// How far a count may be above its budget. The counts depend a little on how the threads happen
/// to be scheduled.
const TOLERANCE: f64 = 0.10;
/// How long servers are idle before a measurement, so that all three have finished starting.
const WARM_UP: Duration = Duration::from_secs(2);
const RUN: Duration = Duration::from_secs(15);
/// The functions through which Rust's allocations enter the C library.
const C_ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// What callgrind counted.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Cost {
    instructions: u64,
    allocations: u64,
}

impl Cost {
    fn minus(self, other: Cost) -> Cost {
        Cost {
            instructions: self.instructions.saturating_sub(other.instructions),
            allocations: self.allocations.saturating_sub(other.allocations),
        }
    }

    fn times(self, factor: f64) -> Cost {
        Cost {
            instructions: (self.instructions as f64 * factor).round() as u64,
            allocations: (self.allocations as f64 * factor).round() as u64,
        }
    }
}

/// One run of a cluster, from start to stop. The cost covers all three servers.
struct Sample {
    writes: usize,
    elapsed: Duration,
    cost: Cost,
}

/// What a system costs without any writes.
struct Overhead {
    system: &'static System,
    start_and_stop: Sample,
    per_second: Cost,
}

impl Overhead {
    fn measure(system: &'static System) -> Result<Overhead> {
        let start_and_stop = sample(system, || Ok(0))?;
        let idle = sample(system, || {
            sleep(RUN);
            Ok(0)
        })?;
        let extra_time = idle.elapsed.saturating_sub(start_and_stop.elapsed);
        let per_second = idle.cost.minus(start_and_stop.cost).times(1.0 / extra_time.as_secs_f64());
        Ok(Overhead { system, start_and_stop, per_second })
    }

    /// The cost of one of the writes that `write` makes. It returns their number.
    fn cost_per_write(&self, write: impl FnOnce() -> Result<usize>) -> Result<Cost> {
        let busy = sample(self.system, write)?;
        let extra_time = busy.elapsed.saturating_sub(self.start_and_stop.elapsed);
        let timers = self.per_second.times(extra_time.as_secs_f64());
        Ok(busy.cost.minus(self.start_and_stop.cost).minus(timers).times(1.0 / busy.writes as f64))
    }

    fn cost_under_load(&self, clients: usize, in_flight: usize) -> Result<Cost> {
        let load = Load { clients, in_flight, duration: RUN };
        self.cost_per_write(|| Ok((self.system.write)(&load)?.calls))
    }
}

/// Measures kv, and fails if a budget is exceeded.
/// With `--update`, it stores what it measured as the new budgets instead.
pub fn check(arguments: &[String]) -> Result<()> {
    if arguments.iter().any(|argument| argument != "--update") {
        return Err("`budgets` only takes --update".into());
    }
    let measured = [("kv, write at 1 × 1", Overhead::measure(&etcd::KV)?.cost_under_load(1, 1)?)];
    let mut budgets: BTreeMap<String, Cost> = serde_json::from_str(&fs::read_to_string(BUDGETS)?)?;
    if !arguments.is_empty() {
        budgets.extend(measured.iter().map(|(name, cost)| (name.to_string(), *cost)));
        fs::write(BUDGETS, serde_json::to_string_pretty(&budgets)? + "\n")?;
    }
    let mut is_exceeded = false;
    println!("| three servers | measured | budget | used |\n| --- | ---: | ---: | ---: |");
    for (name, cost) in measured {
        let budget = budgets.get(name).copied().unwrap_or_default();
        for (what, count, allowed) in [
            ("instructions", cost.instructions, budget.instructions),
            ("allocations", cost.allocations, budget.allocations),
        ] {
            let used = count as f64 / allowed as f64;
            println!("| {name}, {what} | {count} | {allowed} | {:.0} % |", 100.0 * used);
            is_exceeded |= used > 1.0 + TOLERANCE;
        }
    }
    if is_exceeded {
        return Err(
            "a budget is exceeded: find out why, or raise it with `budgets --update`".into()
        );
    }
    Ok(())
}

/// Starts a cluster, calls `write`, which returns its number of writes, and stops the cluster.
fn sample(system: &System, write: impl FnOnce() -> Result<usize>) -> Result<Sample> {
    let data = tempfile::tempdir()?;
    let profiles = tempfile::tempdir()?;
    let servers = under_callgrind(profiles.path(), || (system.start)(data.path()))?;
    let started = Instant::now();
    sleep(WARM_UP);
    let writes = write()?;
    let elapsed = started.elapsed();
    servers.into_iter().try_for_each(Process::terminate)?;
    let mut cost = Cost::default();
    for profile in fs::read_dir(profiles.path())? {
        add_profile(&profile?.path(), &mut cost)?;
    }
    if cost.instructions == 0 || cost.allocations == 0 {
        return Err(format!("callgrind has counted nothing for {}", system.name).into());
    }
    Ok(Sample { writes, elapsed, cost })
}

/// kv uses mimalloc, which has many entry points, for different sizes and alignments.
fn is_of_mimalloc(function: &str) -> bool {
    function.trim_start_matches('_').starts_with("mi_")
}

/// Reads callgrind's format, in which `fn=` names a function, `cfn=` one that it calls, and the
/// `calls=` after that says how often.
fn add_profile(path: &Path, cost: &mut Cost) -> Result<()> {
    let mut is_in_allocator = false;
    let mut calls_allocator = false;
    let first_number = |text: &str| text.split_whitespace().next().unwrap_or("").parse::<u64>();
    for line in fs::read_to_string(path)?.lines() {
        if let Some(function) = line.strip_prefix("fn=") {
            is_in_allocator = C_ALLOCATORS.contains(&function) || is_of_mimalloc(function);
        } else if let Some(function) = line.strip_prefix("cfn=") {
            let allocates = C_ALLOCATORS.contains(&function)
                || (is_of_mimalloc(function) && function.contains("alloc"));
            calls_allocator = allocates && !is_in_allocator;
        } else if calls_allocator && let Some(calls) = line.strip_prefix("calls=") {
            cost.allocations += first_number(calls)?;
        } else if let Some(total) = line.strip_prefix("totals:") {
            cost.instructions += first_number(total)?;
        }
    }
    Ok(())
}
