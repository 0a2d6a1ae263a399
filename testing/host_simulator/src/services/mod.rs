//! Services that we run through the testkit's public API, as a user would.

mod leases;

use crate::os::scheduler::Report;
use clap::ValueEnum;

/// What a run replicates, if it is not the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Service {
    /// `#[replicated]` methods, with timers, idempotency keys, wrong clocks and a migration.
    Methods,
}

impl Service {
    pub(crate) fn of_seed(seed: u64) -> Option<Service> {
        (seed % 10 == 9).then_some(Service::Methods)
    }

    pub(crate) fn run(self, seed: u64, is_traced: bool) -> Report {
        match self {
            Service::Methods => leases::run(seed, is_traced),
        }
    }
}
