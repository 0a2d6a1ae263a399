//! A sum that three processes share, with TCP between them and the log on disk.
//!
//! ```text
//! $ addresses="127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"
//! $ cargo run -p little_raft_disk --example sum -- 1 data/1 $addresses
//! ```
//!
//! Start 2 and 3 in other terminals, and type numbers. A follower tells you where the leader is.
//! The program needs the packages `little_raft_cluster`, `little_raft_disk` and `serde`.

use little_raft_cluster::{Command, Config, Handle, Plain, State, TcpNetwork};
use little_raft_disk::DiskStorage;
use serde::{Deserialize, Serialize};
use std::{env, io};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    value: i64,
}

impl State for Sum {
    type Command = i64;

    fn apply(&mut self, amount: i64) {
        // A panic would come again at each start of each replica: the command is in the log.
        self.value = self.value.wrapping_add(amount);
    }
}

fn main() -> io::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [id, dir, addresses @ ..] = &arguments[..] else {
        return Err(io::Error::other("the arguments are: ID DIRECTORY ADDRESS ADDRESS ADDRESS"));
    };
    run(id.parse().map_err(io::Error::other)?, dir, addresses)
}

/// Runs one replica until the input ends. The first address is that of replica 1.
pub(crate) fn run(id: usize, dir: &str, addresses: &[String]) -> io::Result<()> {
    let founders = 1..=addresses.len();
    if !founders.contains(&id) {
        return Err(io::Error::other(format!("there is no address for replica {id}")));
    }
    let (network, endpoint) = TcpNetwork::bind(id, &addresses[id - 1])?;
    for (peer, address) in founders.clone().zip(addresses) {
        network.set_peer(peer, address);
    }
    let config =
        Config { founders: founders.collect(), snapshot_delta: 10_000, ..Config::default() };
    let storage = DiskStorage::open(dir)?;
    let replica =
        Handle::start(config, endpoint, storage, Plain(Sum::default()), Command::default())?;

    for line in io::stdin().lines() {
        let Ok(amount) = line?.trim().parse::<i64>() else {
            println!("type a number");
            continue;
        };
        match replica.submit_then(amount, |sum| sum.value) {
            Ok(sum) => println!("the sum is {sum}"),
            Err(error) => println!("there is no result: {error}"),
        }
    }
    replica.stop()
}
