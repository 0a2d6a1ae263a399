//! What we know to have really happened, and what we demand of the library in view of that.
//!
//! * `history`: the order of the commands, and what callers have been told.
//! * `logs`: the replicas' logs, and Raft's own invariants.
//! * `replicas`: which replica is on which machine.
//! * `rules`: what a replica may send, store and decide.
//! * `saving`: when a replica may save its state, and what its snapshots, log and backlog may cost.
//! * `members`: whether the changes of members are those that were asked for.
//! * `audit`: what a power cut would leave of a disk at this moment.
//! * `liveness`: what a cluster has to do once its faults are over.
//! * `replica_loop`: feeds the checks above after each iteration of a core.
//! * `traffic`: records messages and writes, for trace validation.

pub(crate) mod audit;
pub(crate) mod history;
pub(crate) mod liveness;
pub(crate) mod logs;
pub(crate) mod members;
pub(crate) mod replica_loop;
pub(crate) mod replicas;
pub(crate) mod rules;
pub(crate) mod saving;
pub(crate) mod traffic;
