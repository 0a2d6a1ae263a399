//! Runs sans-I/O replicas on the threads that a scenario asks for.

use crate::client::Measurement;
use crate::node::{Node, REPLICAS};
use crate::one_thread;
use crate::scenario::{Placement, Setup};
use crate::threads::{self, Waiting};

/// Measures three nodes, with one thread or several as the scenario says.
pub fn measure<N: Node>(setup: &Setup, nodes: [N; REPLICAS]) -> Result<Measurement, String> {
    match setup.scenario.placement {
        Placement::AllInOne => one_thread::measure(setup, nodes),
        Placement::WithLeader | Placement::OnItsOwn => {
            threads::measure(setup, nodes, Waiting::YieldFirst)
        }
    }
}
