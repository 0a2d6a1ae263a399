//! The simulated operating system. It knows nothing of Raft.
//!
//! Each run has a real thread to itself, so the models keep their state in thread-local variables.
//! Never block while you have borrowed one, because the next simulated thread will need it too.

pub mod dice;
pub mod disk;
pub mod machines;
pub mod network;
pub mod panics;
pub mod scheduler;
pub mod volume;

use scheduler::{MachineID, ProcessID};

/// Ends a process as `kill -9` does. Its connections are closed, and what it has written stays in
/// the page cache.
pub fn kill(process: ProcessID) {
    scheduler::kill(process);
    network::close_all(process);
}

/// Ends a machine's processes without a word to their peers, and forgets its page cache.
pub fn cut_power(machine: MachineID) {
    network::fall_silent(machine);
    for process in scheduler::processes_on(machine) {
        kill(process);
    }
    disk::with(machine, |disk| disk.volume.cut_power());
}
