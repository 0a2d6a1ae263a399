//! Simulates whole [`Host`](little_raft_cluster::Host)s, with their threads, files and connections.
//!
//! Each machine runs a small program that uses `little_raft_cluster` as you would, with either a
//! `State` or a `Store`. Beneath the library, `little_raft_system` sends every call for the
//! operating system to our models. So all of a host's code runs here, except for TLS and the short
//! loop around the core's iterations.
//!
//! ```
//! use host_simulator::Run;
//!
//! let report = Run::new(7).finish();
//! assert_eq!(report.violation, None);
//! ```
//!
//! | invariant | |
//! | --- | --- |
//! | replicas follow the log | every state that is changed, read, loaded, snapshotted, backed up or recovered is exactly one that the log gives, and one that has diverged is not passed on |
//! | at most once | no command is applied at two places in the log |
//! | callers get their own outcome | it is that of their command, and one caller's commands succeed in the order of its calls |
//! | definite errors are definite | such a command is never applied, and such a change never made |
//! | reads are linearizable | a read sees every command that was applied anywhere before it began |
//! | local reads never go back | not after a restart either, nor behind an index that a client brings along |
//! | the status is true | neither it nor a subscription is ahead of the state |
//! | done means done | a change that succeeds has been committed, a snapshot or a backup is durable, and so is the state after a clean stop |
//! | the disk keeps its promises | a replica starts with the term, vote and entries that it had persisted, and `recover` finds all that it has shown. With damaged files, either may refuse instead |
//! | mistakes are noticed | a bad name, another cluster, a second process and a copy get nowhere; initial members that differ wait; a wiped or moved replica has a new ID, and one that is rolled back or superseded is fenced; one that is outvoted refuses calls; a deleted group frees its name; old machines yield to a restored group, whose terms are greater; a replaced volume returns |
//! | healthy replicas run | a replica only stops, is fenced, fails to start or is outdated for a reason that we gave it |
//! | calls end in time | whatever their replica is doing |
//! | queues are bounded | no call, proposal or packet is added to a queue that has reached its limit |
//! | ready means ready | a member that is behind does not say that it serves, and no planned step relies on it |
//! | a promotion goes on until it is done or called off | it outlasts its call, its leader and its entry, and causes a warning if it stalls |
//! | a healthy quorum can be repaired | after the faults, the group is bootstrapped, `add_voter` replaces lost members, joiners join, and removed replicas are fenced |
//! | a healthy quorum serves | after the faults, and while a minority stays faulty, every healthy member answers writes and reads, says that it is serving, and compacts its log |
//! | trouble costs what we promise | each [`Situation`] has a figure to meet, such as the longest wait for a write |
//! | each of the [`RULES`] | packets, entries, snapshots, read indexes, promotions, digests, fences and the log that `recover` picks are compared with what has really happened, whether or not a client would notice. So is each decision to save a state, and what snapshots and the log cost |
//! | nothing panics | not even on damaged files |
//! | threads come to rest | none spins, and all end once their host has stopped |
//!
//! We also check Election Safety, Log Matching and State Machine Safety (Figure 3).

// The testkit's `engine` models threads, disks and the network. Read our modules in this order:
//
// 1. `scenario` draws a kind of run, and `phases` directs it.
// 2. `workload` is the program on each machine, and `checks` is what we demand of the library.
// 3. `faults` makes trouble at random, and `situations` by a script.
// 4. `services` stand apart from all that, and are written as a user would write them.
mod checks;
mod faults;
mod phases;
mod scenario;
mod services;
mod situations;
mod workload;

pub use checks::rules::RULES;
pub use checks::traffic::{Event, Record};
pub use os::scheduler::Report;
pub use scenario::Situation;
pub use services::Service;

use checks::{replica_loop, traffic};
use little_raft_testkit::engine::settings::Settings;
use little_raft_testkit::engine::{self, os};
use std::panic::resume_unwind;

/// One run of a cluster. The same settings always give the same [`Report`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Run {
    /// Determines the cluster, its settings, its load and its faults.
    pub seed: u64,
    /// Whether to fill [`Report::trace`]. It includes the library's own log, unless the process
    /// has a logger already.
    pub is_traced: bool,
    /// A situation to play in the place of random faults. Some seeds draw one by themselves.
    pub situation: Option<Situation>,
    /// A service to run in the place of the ledger. Some seeds choose one by themselves.
    pub service: Option<Service>,
}

impl Run {
    /// A run without a trace, in which the seed decides everything.
    pub fn new(seed: u64) -> Run {
        Run { seed, is_traced: false, situation: None, service: None }
    }

    /// Runs to the end, or to the first violation. In that case, it leaks a few megabytes.
    pub fn finish(self) -> Report {
        let by_seed = if self.situation.is_none() { Service::of_seed(self.seed) } else { None };
        if let Some(service) = self.service.or(by_seed) {
            return service.run(self.seed, self.is_traced);
        }
        let (report, _) = self.run(false);
        report
    }

    /// Like [`finish`](Self::finish), but also returns all messages and writes, for trace
    /// validation. Such a run has a single group, and nobody copies a disk, because Raft's
    /// specification knows of neither.
    pub fn record(self) -> (Report, Vec<Record>) {
        self.run(true)
    }

    fn run(self, is_recorded: bool) -> (Report, Vec<Record>) {
        let thread = std::thread::spawn(move || {
            os::dice::seed(self.seed);
            scenario::draw(self.seed, self.situation, is_recorded);
            if is_recorded {
                traffic::start();
            }
            let scenario = scenario::scenario();
            let settings = Settings {
                observer: &replica_loop::Checks,
                is_traced: self.is_traced,
                last_machine: *scenario.machines().end(),
                election_timeout: scenario.election_timeout(),
                faults_end: scenario.faults_end,
                locks_per_preemption: scenario.locks_per_preemption,
                longest_preemption: scenario.config.heartbeat_interval,
                small_limits: scenario.small_limits,
            };
            (engine::run(settings, phases::run), traffic::finish())
        });
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}
