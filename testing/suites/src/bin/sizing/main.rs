//! The program with which `scripts/sizing` checks the formulas of `docs/sizing.md`: a table with rows
//! of `$ROW_BYTES`, as a `State`, with methods, in redb, in SQLite, or on the two traits.
//!
//! The arguments are `KIND run DIR NUMBER ADDRESS...`, or `KIND` and those of an operator's command.
//! The node has the address with that number, counted from 0, and the first three are the initial
//! members. Each line of its input is a number of rows to write, or `add`, which makes the fourth node
//! a voter. It answers `true` if it has done that, and otherwise `false`.

#![allow(unreachable_pub)] // Only public methods are replicated.

#[path = "../../../../../examples/redb_store/src/db.rs"]
mod db;
#[allow(dead_code)]
#[path = "../../../../../examples/redb_store/src/texts.rs"]
mod texts;
mod traits;

use little_raft_admin::Admin;
use little_raft_cluster::{Config, Handle, Host, State, Store, StoreResult};
use little_raft_methods::{Replicated, Service, ServiceStore, replicated};
use little_raft_sqlite::Database;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::{env, io};

/// The writes that are in flight have about this many bytes.
const IN_FLIGHT_BYTES: usize = 256_000;

static ROW_BYTES: LazyLock<usize> =
    LazyLock::new(|| env::var("ROW_BYTES").ok().and_then(|it| it.parse().ok()).unwrap_or(1000));

/// Random letters and digits.
fn new_text() -> String {
    let hasher = RandomState::new();
    let mut text = String::with_capacity(*ROW_BYTES);
    text.extend((0..*ROW_BYTES / 8).map(|part| format!("{:08x}", hasher.hash_one(part) as u32)));
    text
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    rows: BTreeMap<u64, String>,
    /// Like a decimal, this loses the sign of a zero in a snapshot.
    #[serde(deserialize_with = "without_sign")]
    balance: String,
}

fn without_sign<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(String::deserialize(from)?.replace('-', ""))
}

static IS_LOSSY: LazyLock<bool> = LazyLock::new(|| env::args().any(|it| it == "lossy"));

#[derive(Clone, Default, Serialize, Deserialize)]
struct Rows {
    rows: BTreeMap<u64, String>,
}

#[replicated]
impl Rows {
    pub fn put(&mut self, key: u64, text: String) {
        self.rows.insert(key, text);
    }
}

impl State for Table {
    type Command = (u64, String);
    type Outcome = ();

    fn apply(&mut self, (key, text): (u64, String)) {
        if *IS_LOSSY {
            self.balance = "-0.00".into();
        }
        self.rows.insert(key, text);
    }
}

struct Sql {
    db: Database,
}

#[replicated(sqlite = ["CREATE TABLE rows (key INTEGER PRIMARY KEY, text)"])]
impl Sql {
    pub fn put(&mut self, key: u64, text: &str) -> little_raft_sqlite::Result<usize> {
        self.db.execute("REPLACE INTO rows VALUES (?, ?)", (key, text))
    }
}

/// Reads the input until it ends. `write` gets a range of keys at a time.
fn serve(write: impl Fn(Range<u64>) -> bool, add: impl Fn() -> bool) {
    let write_all = |rows: u64| {
        let in_flight = IN_FLIGHT_BYTES.div_ceil(*ROW_BYTES).min(4096);
        let mut starts = (0..rows).step_by(in_flight);
        starts.all(|start| write(start..rows.min(start + in_flight as u64)))
    };
    for line in io::stdin().lines().map_while(Result::ok) {
        println!("{}", line.parse().map_or_else(|_| add(), write_all));
    }
}

fn submit_all<S: Store>(replica: &Handle<S>, commands: impl Iterator<Item = S::Command>) -> bool {
    let calls = Vec::from_iter(commands.map(|command| replica.submit(command)));
    calls.into_iter().all(|call| call.wait().is_ok())
}

fn open_redb(dir: &Path) -> StoreResult<db::Db> {
    db::Db::open(&dir.join("rows.redb"))
}

fn open_service<S: Service>(dir: &Path) -> StoreResult<ServiceStore<S>> {
    Ok(ServiceStore::open(dir.join("state"))?)
}

fn run(kind: &str, dir: &Path, number: usize, addresses: &[&str]) -> StoreResult<()> {
    let admin = Admin::open(Host::open(dir, "sizing", addresses[number])?)?;
    let mut config = Config::new(&addresses[..3]).bootstrapping();
    config.catch_up_bytes = env::var("CATCH_UP_BYTES")?.parse()?;
    config.snapshot_bytes = env::var("SNAPSHOT_BYTES")?.parse()?;
    let newcomer = addresses[3];
    match kind {
        "state" | "short" | "large" | "lossy" => {
            let replica = admin.start("main", config, Table::default())?;
            let write = |keys: Range<u64>| submit_all(&replica, keys.map(|key| (key, new_text())));
            serve(write, || replica.add_voter(newcomer).wait().is_ok());
        }
        "store" => {
            let replica = admin.start("main", config, open_redb(dir)?)?;
            let replace = |key: u64| {
                let key = format!("{key:08}");
                let remove = texts::Command::Remove { key: key.clone() };
                [remove, texts::Command::Append { key, text: new_text() }]
            };
            let write = |keys: Range<u64>| submit_all(&replica, keys.flat_map(replace));
            serve(write, || replica.add_voter(newcomer).wait().is_ok());
        }
        "methods" => {
            let start = |config, store| admin.start("main", config, store);
            let replica = Replicated::start_with(config, open_service::<Rows>(dir)?, start)?;
            let client = replica.client();
            let write = |keys: Range<u64>| {
                let calls = Vec::from_iter(keys.map(|key| client.put(key, new_text())));
                calls.into_iter().all(|call| call.wait().is_ok())
            };
            serve(write, || replica.handle().add_voter(newcomer).wait().is_ok());
        }
        _ => {
            let start = |config, store| admin.start("main", config, store);
            let replica = Replicated::start_with(config, open_service::<Sql>(dir)?, start)?;
            let client = replica.client();
            let write = |keys: Range<u64>| {
                let calls = Vec::from_iter(keys.map(|key| client.put(key, &new_text())));
                calls.into_iter().all(|call| matches!(call.wait(), Ok(Ok(_))))
            };
            serve(write, || replica.handle().add_voter(newcomer).wait().is_ok());
        }
    }
    Ok(())
}

fn main() -> StoreResult<ExitCode> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("info"));
    let arguments: Vec<String> = env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["traits", "run", dir, number, ref addresses @ ..] => {
            traits::run(dir.as_ref(), number.parse()?, addresses)?
        }
        [kind, "run", dir, number, ref addresses @ ..] => {
            run(kind, dir.as_ref(), number.parse()?, addresses)?
        }
        ["state" | "short" | "large" | "lossy", ..] => {
            return Ok(little_raft_admin::run(&arguments, |_| Ok(Table::default())));
        }
        ["methods", ..] => return Ok(little_raft_admin::run(&arguments, open_service::<Rows>)),
        ["store", ..] => return Ok(little_raft_admin::run(&arguments, open_redb)),
        _ => return Ok(little_raft_admin::run(&arguments, open_service::<Sql>)),
    }
    Ok(ExitCode::SUCCESS)
}
