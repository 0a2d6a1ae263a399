//! Searches the twins of the specifications, with all of their rules and without each of them.

mod checks;
mod identity;
mod raft;
