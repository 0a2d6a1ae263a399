//! Runs the library on a simulated operating system. This is not part of the public API. It is
//! shared with the simulator in which we test the library itself.
//!
//! * `os`: the models of threads, machines, disks and the network.
//! * `settings`: what the engine has to know about a run.
//! * `system`, `replica_loop`: connect the library to the models.
//! * `faults`: what can go wrong with a machine.

pub mod faults;
pub mod os;
pub mod replica_loop;
pub mod settings;
mod system;

pub use system::{limit, preempt_within, set_limit};

/// Runs `main` as the first simulated thread. Each run needs a new real thread, on which you first
/// seed the [`dice`](os::dice).
pub fn run(settings: settings::Settings, main: impl FnOnce() + 'static) -> os::scheduler::Report {
    settings::set(settings);
    system::take_over(settings.is_traced);
    os::scheduler::run(settings.is_traced, main)
}
