//! Services that we write as a user would. All but `callers` run through the testkit's public API.

mod account;
mod callers;
mod leases;

use crate::os::scheduler::Report;
use clap::ValueEnum;
use little_raft_codec::structure::{mix, mix_bytes};

/// What a run replicates, if it is not the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Service {
    /// `#[replicated]` methods, with timers, idempotency keys, wrong clocks and a migration.
    Methods,
    /// Good and bad upgrades of a `State`, and of a `Store` in memory or on disk.
    Upgrades,
    /// A state machine on the two traits, with `Callers` and an `Endpoint`.
    Callers,
}

impl Service {
    pub(crate) fn of_seed(seed: u64) -> Option<Service> {
        match seed % 10 {
            8 => Some(Service::Upgrades),
            9 => Some(Service::Methods),
            _ => None,
        }
    }

    pub(crate) fn run(self, seed: u64, is_traced: bool) -> Report {
        match self {
            Service::Methods => leases::run(seed, is_traced),
            Service::Upgrades => account::run(seed, is_traced),
            Service::Callers => callers::run(seed, is_traced),
        }
    }
}

/// A number below `count` that follows from the seed, for a choice before the run begins.
fn choice(seed: u64, what: &str, count: usize) -> usize {
    (mix(seed, mix_bytes(what.as_bytes())) >> 32) as usize % count
}

/// Uses a service's exact records. The moment after a caller has noted something is a good one for
/// a crash.
fn keep_books<T: Default + 'static, R>(use_it: impl FnOnce(&mut T) -> R) -> R {
    let result = little_raft_testkit::bookkeeping(use_it);
    little_raft_testkit::crash_now_and_then();
    result
}
