//! The simulator and the checkers that come with it.

mod hosts;
mod linearizability;
mod record;
mod simulation;
mod specification;
mod storages;
mod subjects;
mod your_state_machine;
