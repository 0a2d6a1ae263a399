//! The calls of clients, on their way to the applier.
//!
//! `admission` decides when we read one, and `forwarder` passes it on if we are not the leader. A
//! command then waits in `proposals`, and a query in `reads`. `clock` gives both their cluster
//! time, and `next_timer` starts the calls that have no client.

pub(super) mod admission;
pub(super) mod clock;
pub(super) mod forwarder;
pub(super) mod next_timer;
pub(super) mod proposals;
pub(super) mod reads;
