//! The same counter with a process for each replica. Type `bootstrap` once to create the group,
//! and then the numbers to add.

use little_raft_cluster::{Config, Host, State};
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
    let port = env::args().nth(1).ok_or("name a port: 7001, 7002 or 7003")?;
    let host = Host::open(format!("data/{port}"), "counter", &format!("127.0.0.1:{port}"))?;
    let seeds = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
    let replica = host.start("main", Config::new(seeds).consenting(), Counter::default())?;
    for line in stdin().lines().map_while(Result::ok) {
        if line == "bootstrap" { println!("{:?}", replica.bootstrap()); }
        if let Ok(amount) = line.parse() { println!("{:?}", replica.submit(amount).wait()); }
    }
    Ok(())
}
