//! One process of a `State` as users deploy it, with TCP and a disk. The library has no protocol
//! for remote clients, so its clients are threads in this process.
//!
//! Tuning: none, except for a longer `call_timeout`, and `Config::for_many_groups` from 64 groups on.
//!
//! Usage: `library DIR GROUPS STATE_BYTES plain|persistent CONTROL_ADDRESS LISTENING_ADDRESS
//! ADDRESS SEED...`
//!
//! The requests in `common/src/control.rs` go to the first group. This program also answers:
//!
//! * `spread IN_FLIGHT MILLISECONDS`: how many writes succeed in the groups that this process leads.
//! * `term`: the term of the first group.
//! * `snapshot`: an empty line, once this replica has taken one.
//! * `put`: the outcome of one write, which is `done`, `refused` or `unknown`.
//!
//! On SIGTERM, it stops its replicas cleanly, and exits.

use common::{Command, Data, Result, Service, VALUE_BYTES, serve, text};
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Advice, Config, Handle, Host, Pending, PendingRead, State};
use serde::{Deserialize, Serialize};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use std::{env, process, thread};

/// From this many groups on, we use `Config::for_many_groups` instead of the default settings.
const MANY_GROUPS: usize = 64;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    data: Data,
    /// These only make the snapshots large.
    rows: BTreeMap<usize, String>,
    persistent_rows: imbl::OrdMap<usize, String>,
}

impl State for Store {
    type Command = Command;
    type Outcome = ();

    const CLONES_ARE_INDEPENDENT: bool = true;

    fn apply(&mut self, command: Command) {
        self.data.apply(command);
    }
}

fn main() -> Result<()> {
    let [_, dir, groups, state_bytes, map, control, listening, address, seeds @ ..] =
        &Vec::from_iter(env::args())[..]
    else {
        return Err("this program is started by `served`".into());
    };
    let host = Host::open_with(dir, "benchmark", address, Transport::tcp_at(listening))?;
    let groups: usize = groups.parse()?;
    let mut config = Config::new(seeds).bootstrapping();
    if groups >= MANY_GROUPS {
        config = config.for_many_groups();
    }
    // The snapshot of a large state takes longer than the default.
    config.call_timeout = Duration::from_secs(100);
    let rows = state_bytes.parse::<usize>()? / VALUE_BYTES;
    let mut replicas = Vec::new();
    for group in 0..groups {
        let mut store = Store::default();
        let rows = (0..rows).map(|row| (row, text(VALUE_BYTES)));
        match map.as_str() {
            "persistent" => store.persistent_rows.extend(rows),
            _ => store.rows.extend(rows),
        }
        replicas.push(host.start(&format!("group-{group}"), config.clone(), store)?);
    }
    stop_on_sigterm(replicas.clone())?;
    serve(control, &Library { replicas, seeds: seeds.to_vec() })
}

fn stop_on_sigterm(replicas: Vec<Handle<Store>>) -> Result<()> {
    let mut signals = Signals::new([SIGTERM])?;
    thread::spawn(move || {
        signals.forever().next();
        if let Err(error) = replicas.iter().try_for_each(|replica| replica.stop().map(drop)) {
            eprintln!("{error}");
            process::exit(1);
        }
        process::exit(0);
    });
    Ok(())
}

fn put(replica: &Handle<Store>) -> Pending<()> {
    replica.submit(Command::Put(text(VALUE_BYTES)))
}

struct Library {
    /// This process's replica of each group.
    replicas: Vec<Handle<Store>>,
    seeds: Vec<String>,
}

impl Service for Library {
    type Write = Pending<()>;
    type Read = PendingRead<Store, fn(&Store) -> String>;

    /// Waits until all groups have a state. The ID is the leader's position among the seeds.
    fn leader(&self) -> Result<Option<usize>> {
        for replica in &self.replicas {
            replica.read(|_| ()).wait()?;
        }
        let leader = self.first().status().and_then(|status| status.leader);
        let address = leader.and_then(|id| self.first().members().remove(&id));
        let position = self.seeds.iter().position(|seed| Some(seed) == address.as_ref());
        Ok(position.map(|position| position + 1))
    }

    fn applied(&self) -> Result<u64> {
        Ok(self.first().read_stale(|store| store.data.writes)?)
    }

    fn begin_write(&self, command: Command) -> Self::Write {
        self.first().submit(command)
    }

    fn finish_write(&self, write: Self::Write) -> Result<()> {
        Ok(write.wait()?)
    }

    fn begin_read(&self) -> Self::Read {
        self.first().read(|store| store.data.latest.clone())
    }

    fn finish_read(&self, read: Self::Read) -> Result<String> {
        Ok(read.wait()?)
    }

    fn answer_own(&self, request: &[&str]) -> Result<String> {
        match request {
            ["put"] => Ok(match put(self.first()).wait().map_err(|error| error.advice()) {
                Ok(()) => "done".into(),
                Err(Advice::Retry | Advice::GiveUp) => "refused".into(),
                Err(Advice::OutcomeUnknown) => "unknown".into(),
            }),
            ["snapshot"] => {
                self.first().snapshot().wait()?;
                Ok(String::new())
            }
            ["spread", in_flight, milliseconds] => {
                let duration = Duration::from_millis(milliseconds.parse()?);
                Ok(self.spread(in_flight.parse()?, duration)?.to_string())
            }
            ["term"] => Ok(self.first().health().term.to_string()),
            _ => Err(format!("unknown request {request:?}").into()),
        }
    }
}

impl Library {
    fn first(&self) -> &Handle<Store> {
        &self.replicas[0]
    }

    /// Keeps writes in flight at each group that we lead, and returns how many there were.
    fn spread(&self, in_flight: usize, duration: Duration) -> Result<usize> {
        let end = Instant::now() + duration;
        let mut calls = VecDeque::new();
        for replica in &self.replicas {
            if replica.status().is_some_and(|status| status.leader == Some(replica.id())) {
                calls.extend((0..in_flight).map(|_| (replica, put(replica))));
            }
        }
        let mut count = 0;
        while let Some((replica, call)) = calls.pop_front() {
            call.wait()?;
            count += 1;
            if Instant::now() < end {
                calls.push_back((replica, put(replica)));
            }
        }
        Ok(count)
    }
}
