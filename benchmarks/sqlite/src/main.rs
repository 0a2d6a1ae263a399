//! Three nodes in one process, with TCP and their data on disk. A thread at the leader keeps a
//! number of inserts in flight, each of 256 bytes, into a table with one index.
//!
//! With the argument `keys`, one node takes ten million idempotency keys instead, and is restarted.

use common::cpu_time;
use little_raft_methods::{Call, Config, Host, Replicated, StoreResult, replicated};
use little_raft_sqlite::{Database, Result};
use nix::sys::resource::{UsageWho, getrusage};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const ADDRESSES: [&str; 3] = ["127.0.0.1:7311", "127.0.0.1:7312", "127.0.0.1:7313"];
const DURATION: Duration = Duration::from_secs(4);
/// The inserts cycle through this many places in the index.
const ACCOUNTS: u64 = 1000;

const MIGRATIONS: &[&str] = &["
    CREATE TABLE events (id INTEGER PRIMARY KEY, account INTEGER NOT NULL, value BLOB NOT NULL);
    CREATE INDEX by_account ON events (account)"];

struct Events {
    db: Database,
}

#[replicated(sqlite = MIGRATIONS)]
impl Events {
    pub fn insert(&mut self, account: u64, value: &[u8]) -> Result<usize> {
        self.db.execute("INSERT INTO events (account, value) VALUES (?, ?)", (account, value))
    }

    pub fn draw(&mut self) -> Result<i64> {
        self.db.query_row("SELECT random()", [], |row| row.get(0))
    }
}

fn main() -> StoreResult<()> {
    // Not the temporary directory, which is often in memory.
    let dir = tempfile::tempdir_in(".")?;
    let mut config = Config::new(ADDRESSES).bootstrapping();
    // As with `cli::main`.
    config.snapshot_bytes = 16 << 20;
    if std::env::args().any(|argument| argument == "keys") {
        config.seeds.truncate(1);
        return fill_with_keys(&Host::open(&dir, "events", ADDRESSES[0])?, config);
    }
    let mut nodes = Vec::new();
    for (index, address) in ADDRESSES.iter().enumerate() {
        let host = Host::open(dir.path().join(index.to_string()), "events", address)?;
        nodes.push(Replicated::<Events>::start(&host, "main", config.clone())?);
    }
    nodes[0].handle().transfer_leadership(ADDRESSES[0]).wait()?;
    let events = nodes[0].client();
    events.insert(0, &[]).wait()??;
    println!("| in flight | inserts/s | CPU time per insert, µs |\n| ---: | ---: | ---: |");
    for in_flight in [1, 16, 256] {
        measure(in_flight, |number| events.insert(number % ACCOUNTS, &[b'7'; 256]))?;
    }
    Ok(())
}

fn fill_with_keys(host: &Host, config: Config) -> StoreResult<()> {
    const KEYS: u64 = 10_000_000;
    const ORDERED: u64 = KEYS - 100_000;
    let draw = |node: &Replicated<Events>, number: u64| {
        // Filling in order is quick. The last ones are scattered over the index, like random IDs.
        let place = if number < ORDERED { number } else { number * 2_654_435_761 % ORDERED };
        let key = format!("{place:08}-{number:08}");
        node.client().with_key(&key, Duration::from_secs(86_400)).draw()
    };
    let began = Instant::now();
    let report = |what: &str| {
        let peak = getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss() / 1000);
        println!("{what} after {:.0?}, with at most {peak} MB of memory", began.elapsed());
    };
    let node = Replicated::start(host, "main", config.clone())?;
    let first = draw(&node, 0).wait()??;
    for end in (1000..=KEYS).step_by(1000) {
        for call in Vec::from_iter((end - 1000..end).map(|number| draw(&node, number))) {
            call.wait()??;
        }
        if end % (KEYS / 10) == 0 || end == ORDERED {
            report(&format!("{end} keys"));
        }
    }
    node.handle().write_backup(host.dir().join("backup"))?;
    report(&format!("a backup of {} bytes", host.dir().join("backup").metadata()?.len()));
    drop(node);
    assert_eq!(draw(&Replicated::start(host, "main", config)?, 0).wait()??, first);
    report("a restart");
    Ok(())
}

fn measure(in_flight: usize, insert: impl Fn(u64) -> Call<Result<usize>>) -> StoreResult<()> {
    let cpu_before = cpu_time();
    let began = Instant::now();
    let mut calls = VecDeque::new();
    let mut count = 0;
    loop {
        while calls.len() < in_flight && began.elapsed() < DURATION {
            calls.push_back(insert(count));
            count += 1;
        }
        let Some(call) = calls.pop_front() else { break };
        call.wait()??;
    }
    let rate = count as f64 / began.elapsed().as_secs_f64();
    let cpu = (cpu_time() - cpu_before).as_micros() as f64 / count as f64;
    println!("| {in_flight} | {rate:.0} | {cpu:.0} |");
    Ok(())
}
