//! The program with which `scripts/alerts` deletes a group, and gives one a long backlog.
//!
//! The arguments are `run --data DIR --address ADDRESS --seeds LIST --metrics ADDRESS`, or
//! `flood --data DIR`, or `delete --data DIR`, or those of an operator's command.

use little_raft_admin::{Admin, ask};
use little_raft_cluster::config::Consent;
use little_raft_cluster::{Config, Host, State, StoreResult};
use serde::{Deserialize, Serialize};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, thread};

const GROUP: &str = "main";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sleeper {}

impl State for Sleeper {
    type Command = Duration;
    type Outcome = ();

    fn apply(&mut self, time: Duration) {
        thread::sleep(time);
    }
}

fn run(dir: &str, address: &str, seeds: &str, metrics: &str) -> StoreResult<()> {
    let host = Host::open(dir, "alerts", address)?;
    let admin = Admin::open(host.clone())?;
    admin.serve_metrics(metrics)?;
    let mut config = Config::new(seeds.split(','));
    config.consent = Consent::ToAny;
    let replica = admin.start(GROUP, config, Sleeper::default())?;
    admin.on_request(move |request: String| {
        if request == "flood" {
            // A replica sends this many commands before it knows what they cost.
            (0..32).for_each(|_| drop(replica.submit(Duration::from_secs(1))));
        } else {
            replica.stop()?;
            host.erase(GROUP)?;
        }
        Ok(String::new())
    });
    loop {
        thread::park();
    }
}

fn main() -> StoreResult<ExitCode> {
    let arguments: Vec<String> = env::args().collect();
    match Vec::from_iter(arguments.iter().skip(1).map(String::as_str))[..] {
        ["run", _, dir, _, address, _, seeds, _, metrics] => run(dir, address, seeds, metrics)?,
        [request @ ("flood" | "delete"), _, dir] => drop(ask(dir, &request)?),
        _ => return Ok(little_raft_admin::run(&arguments, |_| Ok(Sleeper::default()))),
    }
    Ok(ExitCode::SUCCESS)
}
