//! Runs all replicas and the client in one thread, with messages in plain vectors. So the figures
//! show what the protocol costs, without channels that spin, park or wake threads.

use std::time::{Duration, Instant};

use crate::client::{Client, Measurement};
use crate::command::{Command, State};
use crate::node::{Node, REPLICAS};
use crate::scenario::Setup;

/// After this many rounds, we give up on followers that have not applied the last command.
const LAST_ROUNDS: u32 = 10_000;

struct World<N: Node> {
    nodes: Vec<N>,
    states: Vec<State>,
    inboxes: Vec<Vec<N::Message>>,
    outgoing: Vec<(usize, N::Message)>,
}

pub fn measure<N: Node>(setup: &Setup, nodes: [N; REPLICAS]) -> Result<Measurement, String> {
    let mut world = World::new(nodes.into());
    world.elect()?;
    let mut client = Client::new(setup);
    while !client.is_finished() {
        let numbers = client.next(world.states[0].count);
        if !numbers.is_empty() {
            world.nodes[0].propose(numbers.map(N::Command::numbered).collect());
        }
        world.round();
    }
    world.catch_up(client.proposed());
    client.measurement(world.states)
}

impl<N: Node> World<N> {
    fn new(nodes: Vec<N>) -> Self {
        let states = vec![State::default(); nodes.len()];
        let inboxes = nodes.iter().map(|_| Vec::new()).collect();
        Self { nodes, states, inboxes, outgoing: Vec::new() }
    }

    fn elect(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + Duration::from_secs(5);
        while !self.nodes[0].leads() {
            if Instant::now() > deadline {
                return Err("replica 0 did not become the leader within 5 s; \
                            check what its `tick` does"
                    .into());
            }
            for node in &mut self.nodes {
                node.tick();
            }
            self.round();
        }
        Ok(())
    }

    /// Each replica receives all its messages, and is then polled.
    fn round(&mut self) {
        for id in 0..self.nodes.len() {
            for message in self.inboxes[id].drain(..) {
                self.nodes[id].receive(message);
            }
            self.nodes[id].poll(&mut self.states[id], &mut self.outgoing);
            for (to, message) in self.outgoing.drain(..) {
                self.inboxes[to].push(message);
            }
        }
    }

    /// Lets the followers apply the last commands. The leader ticks, because some systems only
    /// announce the commit index in a heartbeat.
    fn catch_up(&mut self, target: u64) {
        for _ in 0..LAST_ROUNDS {
            if self.states.iter().all(|state| state.count == target) {
                return;
            }
            self.nodes[0].tick();
            self.round();
        }
    }
}
