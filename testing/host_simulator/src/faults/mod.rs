//! Random trouble.
//!
//! * `nemesis`: the faults of processes, disks and the network.
//! * `moments`: the brief moments at which a fault hurts most.
//! * `operator`, `bootstrap`: people who change the members, and who create the groups.
//! * `mistakes`: what a careless operator does to disks and addresses.

pub(crate) mod bootstrap;
pub(crate) mod damage;
pub(crate) mod mistakes;
pub(crate) mod moments;
pub(crate) mod nemesis;
pub(crate) mod operator;
