//! Shrinks a failing run to a simpler one.

use crate::{Faults, Simulation, Subject, Violation};
use std::time::Duration;

/// Each function makes the faults simpler in one way.
const SIMPLIFICATIONS: &[fn(&mut Faults)] = &[
    |faults| faults.duration /= 2,
    |faults| faults.duration -= faults.duration / 8,
    |faults| faults.duration -= faults.duration / 32,
    |faults| faults.crashes = None,
    |faults| faults.wipes = None,
    |faults| faults.stalls = None,
    |faults| faults.cuts = None,
    |faults| faults.one_way_cuts = false,
    |faults| faults.pauses = None,
    |faults| faults.clock_jumps = None,
    |faults| faults.member_changes = None,
    |faults| faults.transfers = None,
    |faults| faults.restart_all = false,
    |faults| faults.permanent = false,
    |faults| faults.clock_skew = 0,
    |faults| faults.clock_granularity = Duration::ZERO,
    |faults| faults.lost = 0,
    |faults| faults.duplicated = 0,
    |faults| faults.late = 0,
    |faults| faults.misdelivered = 0,
    |faults| faults.crash_hints = false,
    |faults| faults.wrong_hints = None,
    |faults| faults.reads = 0,
    |faults| faults.batch = 1,
    |faults| faults.applied_at_once = 1_000,
    |faults| faults.idleness = Duration::ZERO,
    |faults| faults.fsync_time = Duration::ZERO,
    |faults| faults.state_on_disk = false,
    |faults| faults.initial_state = false,
    |faults| faults.snapshot_time = Duration::ZERO,
    |faults| faults.snapshot_delta = 0,
    |faults| faults.max_batch = 4096,
    |faults| faults.max_inflight = 4096,
    |faults| faults.joining = 0,
    |faults| faults.voters = faults.voters.saturating_sub(1).max(1),
    |faults| faults.voters = faults.voters.saturating_sub(2).max(1),
    |faults| faults.clients *= 4,
    |faults| faults.more_delay = Duration::from_millis(3),
];

/// A run that violates an invariant.
struct Failure {
    faults: Faults,
    seed: u64,
    violation: Violation,
    at: Duration,
}

impl Failure {
    /// Runs a seed. Returns `None` if no invariant is violated.
    fn find<S: Subject>(subject: S, faults: Faults, seed: u64) -> Option<Failure> {
        let mut simulation = Simulation::with_faults(subject, faults.clone(), seed);
        let violation = simulation.run_caught().err()?;
        Some(Failure { faults, seed, violation, at: simulation.now() })
    }
}

/// Searches for the simplest faults, and a seed, that violate the same invariant. A simplification
/// is kept if one of `seeds` seeds still violates that invariant. Returns `None` if the run does
/// not fail.
pub fn shrink<S: Subject>(
    subject: impl Fn() -> S, faults: Faults, seed: u64, seeds: u64,
) -> Option<(Faults, u64, Violation)> {
    let mut best = Failure::find(subject(), faults, seed)?;
    loop {
        let before = best.faults.clone();
        for simplify in SIMPLIFICATIONS {
            let mut simpler = best.faults.clone();
            simplify(&mut simpler);
            simpler.duration = simpler.duration.min(best.at);
            if simpler == best.faults {
                continue;
            }
            for more in 0..seeds {
                let seed = best.seed.wrapping_add(more);
                let failure = Failure::find(subject(), simpler.clone(), seed);
                if let Some(failure) = failure
                    .filter(|failure| failure.violation.invariant == best.violation.invariant)
                {
                    best = failure;
                    break;
                }
            }
        }
        if best.faults == before {
            return Some((best.faults, best.seed, best.violation));
        }
    }
}
