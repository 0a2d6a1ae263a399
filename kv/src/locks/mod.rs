//! The decisions behind locks and leases, as state machines without I/O.
//!
//! A lock is only safe if three parties agree about time and order, while any call between them may
//! be lost or arrive late:
//!
//! | Module | Decides | Driven by |
//! | --- | --- | --- |
//! | `queue` | whose turn it is | `api/lock.rs` |
//! | `renewal` | when to renew a lease, and when to give up | `cli/lock.rs`, `api/lock.rs`, `api/lease.rs` |
//! | `expiry` | when the leader may end a lease | `database/tasks.rs` |
//!
//! The drivers make the calls and read the clocks. A point in time is a `Duration` on the driver's
//! monotonic clock. The simulator in `tests.rs` has drivers of its own, and runs all three against
//! the real store.

pub(crate) mod expiry;
pub(crate) mod queue;
pub mod renewal;
#[cfg(test)]
mod tests;
