//! The simulator and the checkers that come with it.

mod linearizability;
mod simulation;
mod storages;
mod subjects;
mod traces;
