//! A job queue on three servers, along with its client. See the README.

#![allow(unreachable_pub)] // Only public methods can be called over the network.

use little_raft_node::cli::serve;
use little_raft_node::replicated;
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, env, error::Error};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    jobs: VecDeque<String>,
}

#[replicated]
impl Queue {
    pub fn push(&mut self, job: &str) -> usize {
        self.jobs.push_back(job.to_string());
        self.jobs.len()
    }

    pub fn take(&mut self) -> Option<String> {
        self.jobs.pop_front()
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let queue = QueueClient::connect(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]);
    let arguments: Vec<String> = env::args().collect();
    match arguments.get(1).map(String::as_str) {
        Some("push") => println!("{} jobs are waiting", queue.push(&arguments[2]).wait()?),
        Some("take") => println!("took {:?}", queue.take().wait()?),
        _ => serve::<Queue>()?,
    }
    Ok(())
}
