//! The same counter with a process for each replica. It adds each number that you type.

use little_raft_cluster::{ClusterID, Config, Handle, State, create};
use std::{env, error::Error, io::stdin};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter { value: i64 }

impl State for Counter {
    type Command = i64;
    type Outcome = i64;
    fn apply(&mut self, amount: i64) -> i64 {
        self.value = self.value.saturating_add(amount);
        self.value
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let id: usize = env::args().nth(1).ok_or("say which replica this is: 1, 2 or 3")?.parse()?;
    let dir = format!("data/{id}");
    if env::args().any(|argument| argument == "--new") { create(&dir, ClusterID::from(1), id)?; }
    let addresses = [(1, "127.0.0.1:7001"), (2, "127.0.0.1:7002"), (3, "127.0.0.1:7003")];
    let replica = Handle::open(Config::new(1..=3), &dir, addresses, Counter::default())?;
    for line in stdin().lines() {
        if let Ok(amount) = line?.parse() { println!("{:?}", replica.submit(amount).wait()); }
    }
    Ok(())
}
