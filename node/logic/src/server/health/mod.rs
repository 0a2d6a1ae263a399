//! Notices that something is wrong, and says so.
//!
//! `divergence` finds a node whose results differ, `watchdog` a call that hangs, and `resignation`
//! a leader that is of no use. `status` reports all that, and what the other components know.

pub(super) mod divergence;
pub(super) mod resignation;
pub(super) mod status;
pub(super) mod watchdog;
