//! Specifications in TLA+, each beside a twin that [stateright] searches in our tests.
//!
//! Read the `.tla` files first. A twin has the same variables and the same steps under the same
//! names, and takes its bounds from the same `.cfg` files, so both reach the same number of states.
//! `README.md` has the numbers.

pub mod constants;
pub mod identity;
pub mod raft;
