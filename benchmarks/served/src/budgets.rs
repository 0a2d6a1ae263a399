//! Checks that a write costs the node and kv no more instructions and allocations than it used to.
//!
//! Throughput varies too much between runs to show a regression of ten percent, but on an idle
//! machine these counts are much steadier. We run the three real servers under callgrind,
//! with one write in flight, so that nothing depends on how writes happen to be batched. We do that
//! twice for the same length of time, but in the first run the servers are mostly idle. Taking the
//! difference cancels out starting, stopping and timers.

use crate::load::{Load, Result};
use crate::process::{Process, under_callgrind};
use crate::{System, etcd, node};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

const BUDGETS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../write-budgets.json");
/// How far a count may be above its budget. The counts depend a little on how the threads happen
/// to be scheduled.
const TOLERANCE: f64 = 0.10;
const WARM_UP: Duration = Duration::from_secs(1);
const RUN: Duration = Duration::from_secs(15);
/// The functions through which Rust's allocations enter the C library.
const C_ALLOCATORS: [&str; 4] = ["malloc", "calloc", "realloc", "posix_memalign"];

/// The counts of all three servers together.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Cost {
    instructions: u64,
    allocations: u64,
}

struct Sample {
    writes: u64,
    cost: Cost,
}

/// Measures both systems, and fails if one is over budget. With `is_update`, it stores what it
/// measured as the new budgets instead.
pub fn check(is_update: bool) -> Result<()> {
    let mut measured = BTreeMap::new();
    for system in [&node::PLAIN, &etcd::KV] {
        measured.insert(system.name, cost_per_write(system)?);
    }
    if is_update {
        fs::write(BUDGETS, serde_json::to_string_pretty(&measured)? + "\n")?;
    }
    let budgets: BTreeMap<String, Cost> = serde_json::from_str(&fs::read_to_string(BUDGETS)?)?;
    let mut is_exceeded = false;
    println!("| per write | measured | budget | used |\n| --- | ---: | ---: | ---: |");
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

fn cost_per_write(system: &System) -> Result<Cost> {
    let idle = sample(system, WARM_UP)?;
    let busy = sample(system, RUN)?;
    let writes = busy.writes - idle.writes;
    Ok(Cost {
        instructions: (busy.cost.instructions - idle.cost.instructions) / writes,
        allocations: (busy.cost.allocations - idle.cost.allocations) / writes,
    })
}

/// Writes for `duration`, and leaves the servers idle for the rest of the run.
fn sample(system: &System, duration: Duration) -> Result<Sample> {
    let data = tempfile::tempdir()?;
    let profiles = tempfile::tempdir()?;
    let servers = under_callgrind(profiles.path(), || (system.start)(data.path()))?;
    let run = (system.write)(&Load { clients: 1, in_flight: 1, duration })?;
    std::thread::sleep(RUN - duration);
    servers.into_iter().try_for_each(Process::terminate)?;
    let mut cost = Cost::default();
    for profile in fs::read_dir(profiles.path())? {
        add_profile(&profile?.path(), &mut cost)?;
    }
    if cost.instructions == 0 || cost.allocations == 0 {
        return Err(format!("callgrind has counted nothing for {}", system.name).into());
    }
    Ok(Sample { writes: run.calls as u64, cost })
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
