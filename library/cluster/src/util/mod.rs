//! Small tools that know nothing of Raft.

pub(crate) mod logger;
pub(crate) mod stack;
pub(crate) mod ticker;
