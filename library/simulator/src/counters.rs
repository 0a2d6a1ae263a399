//! Counts the events of a run. A fault that never happened was not tested.

use std::fmt;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident)*) => {
        /// How often each kind of event happened. A counter that is still zero after many seeds
        /// points to an untested case.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Counters { $($(#[$doc])* pub $name: u64,)* }

        impl Counters {
            /// Adds the counters of another run.
            pub fn add(&mut self, other: &Counters) {
                $(self.$name += other.$name;)*
            }

            /// Each counter with its name.
            pub fn all(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

counters! {
    /// Message arrivals, iterations, client requests and faults.
    events
    /// Iterations of replicas.
    iterations
    /// Messages sent.
    sent
    /// Messages lost, including those on a cut link.
    lost
    /// Messages that arrived twice.
    duplicated
    /// Messages that arrived seconds later.
    late
    /// Messages delivered to the wrong replica.
    misdelivered
    /// Hints that a replica has crashed.
    crash_hints
    /// Hints that were generated at random.
    wrong_hints
    /// Requests for pre-votes by a replica that suspects that its leader is down.
    suspicions
    /// Requests to change the cluster that were rejected.
    rejected_requests
    /// Updates persisted.
    fsyncs
    /// New leaders.
    elections
    /// Leaders that stepped down.
    depositions
    /// Updates that truncated the log.
    truncations
    /// Snapshots taken.
    snapshots
    /// Snapshots sent by leaders.
    snapshots_sent
    /// Snapshots that replaced the state of a state machine, at a start or later.
    restored_snapshots
    /// State machines that had kept their state on disk.
    states_on_disk
    /// Joint configurations committed.
    joint_configurations
    /// Final configurations committed.
    final_configurations
    /// `TimeoutNow` messages, with which a leader asks for an immediate election.
    timeouts_now
    /// Vote requests in an early election, after a `TimeoutNow` or a hint.
    early_elections
    /// Entries committed.
    committed
    /// Transitions applied, on all replicas.
    applied
    /// Iterations that ended in the middle of an entry, because their time slice was over.
    half_applied_entries
    /// Iterations in which a replica took no transitions, because too many of its own were waiting.
    full_iterations
    /// Proposals that were applied where they were made.
    acknowledged
    /// Proposals refused by a replica that does not lead.
    not_leader
    /// Proposals that another leader replaced.
    overwritten
    /// Proposals whose outcome is unknown.
    unknown
    /// Reads that were answered.
    reads_ready
    /// Reads that were abandoned.
    reads_abandoned
    /// Fsyncs that took unusually long.
    stalled_fsyncs
    /// Fsyncs that never ended.
    endless_fsyncs
    /// Crashes before the iteration's update was persisted.
    crashes_before_fsync
    /// Crashes in an fsync, after which the update was lost.
    crashes_in_fsync_lost
    /// Crashes in an fsync, after which the update was durable.
    crashes_in_fsync_kept
    /// Crashes after the fsync, before all messages were sent.
    crashes_before_messages
    /// Crashes while transitions were applied, or after that.
    crashes_applying
    /// Restarts of a replica.
    restarts
    /// Disks that were lost.
    wipes
    /// Times that links were cut or restored.
    cuts
    /// Pauses of a replica.
    pauses
    /// Jumps of a clock.
    clock_jumps
    /// Runs that ended with permanent faults.
    permanent_faults
    /// Runs in which all replicas crashed at the end.
    restarts_of_all
    /// Histories that took too long to check. Nothing is known about them.
    undecided
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in self.all() {
            writeln!(f, "{count:>14}  {name}")?;
        }
        Ok(())
    }
}
