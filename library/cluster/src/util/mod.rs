//! Small tools that know nothing of Raft.
//!
//! * `background`: threads that only exist while they have work.
//! * `copiers`: the threads that copy a state.
//! * `logger`, `subjects`: warnings that don't flood the log, and the targets of our log lines.
//! * `rollout`: decides whether all members have upgraded.
//! * `stack`: threads with enough stack for the user's values.
//! * `ticker`: the thread that keeps time for all replicas of a process.
//! * `turns`: a queue in which threads take turns.

pub(crate) mod background;
pub(crate) mod copiers;
pub(crate) mod logger;
pub(crate) mod rollout;
pub(crate) mod stack;
pub(crate) mod subjects;
pub(crate) mod ticker;
pub(crate) mod turns;
