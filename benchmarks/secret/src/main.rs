//! What a shared secret costs. Three hosts run in this process, over TCP, and alternate between a
//! secret and none. The CPU time is that of all three, and of their caller.
//!
//! Usage: `secret [DIR]`. Name a directory in memory, or the disk hides the difference.

use common::cpu_time;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Handle, Host, State};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::env;
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROUNDS: usize = 9;
const LOADS: [Load; 3] = [
    Load { bytes: 256, in_flight: 1, writes: 3000 },
    Load { bytes: 256, in_flight: 256, writes: 100_000 },
    Load { bytes: 1 << 20, in_flight: 1, writes: 60 },
];

struct Load {
    bytes: usize,
    in_flight: usize,
    writes: usize,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Total {
    bytes: usize,
}

impl State for Total {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, text: String) {
        self.bytes += text.len();
    }
}

fn main() -> Result<()> {
    let parent = env::args_os().nth(1).map_or_else(env::temp_dir, PathBuf::from);
    let secret = "5".repeat(64);
    println!(
        "{:>8} {:>9} {:>10} {:>10} {:>6}",
        "bytes", "in flight", "none, µs", "secret", "ratio"
    );
    for load in &LOADS {
        let mut without = Vec::new();
        let mut with = Vec::new();
        for _ in 0..ROUNDS {
            without.push(measure(&parent, "none", load)?);
            with.push(measure(&parent, &secret, load)?);
        }
        let [without, with] = [without, with].map(median);
        let Load { bytes, in_flight, .. } = load;
        println!("{bytes:8} {in_flight:9} {without:10.2} {with:10.2} {:6.2}", with / without);
    }
    Ok(())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns the CPU time of a write, in microseconds.
fn measure(parent: &Path, secret: &str, load: &Load) -> Result<f64> {
    let dir = tempfile::tempdir_in(parent)?;
    let mut hosts = Vec::new();
    for name in ["1", "2", "3"] {
        let transport = Transport::tcp().with_secret(secret)?;
        hosts.push(Host::open_with(dir.path().join(name), "secret", "127.0.0.1:0", transport)?);
    }
    let config = Config::new(hosts.iter().map(Host::address)).bootstrapping();
    let mut replicas = Vec::new();
    for host in &hosts {
        replicas.push(host.start("main", config.clone(), Total::default())?);
    }
    let leader = &replicas[0];
    leader.read(|_| ()).wait()?;
    leader.transfer_leadership(leader.address()).wait()?;
    write(leader, &Load { writes: load.writes / 10, ..*load })?;
    let before = cpu_time();
    write(leader, load)?;
    Ok((cpu_time() - before).as_micros() as f64 / load.writes as f64)
}

fn write(leader: &Handle<Total>, load: &Load) -> Result<()> {
    let text = "7".repeat(load.bytes);
    let mut open = VecDeque::new();
    for _ in 0..load.writes {
        open.push_back(leader.submit(text.clone()));
        if open.len() == load.in_flight {
            open.pop_front().ok_or("no write is open")?.wait()?;
        }
    }
    for pending in open {
        pending.wait()?;
    }
    Ok(())
}
