//! The twin of `Raft.tla` in Rust, which [stateright] searches in our tests, and against which we
//! validate the traces of the code.
//!
//! Read the `.tla` files first. The twin has the same variables and the same steps under the same
//! names, and takes its bounds from the same `.cfg` files, so both reach the same number of states.
//! `README.md` has the numbers.

pub mod constants;
pub mod raft;
