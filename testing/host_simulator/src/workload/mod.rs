//! What runs on a machine, in the place of a user's code.
//!
//! * `program`: opens the host, and keeps its replicas running.
//! * `clients`: call those replicas, and check what they are told.
//! * `ledger`: the replicated `State`, which reports each command to the history.
//! * `database`: the same ledger as a `Store`.

pub(crate) mod clients;
pub(crate) mod database;
pub(crate) mod ledger;
pub(crate) mod program;
