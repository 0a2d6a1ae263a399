//! One replica keeps a feed at a fixed length, so each append also trims it. An event has 100 bytes.
//! Readers are threads, each of which waits for its next page.

use common::cpu_time;
use little_raft_cluster::feed::{Cursor, Feed, Page};
use little_raft_cluster::{Config, Handle, Host, State, Store, StoreResult};
use little_raft_methods::{Replicated, ServiceStore, replicated};
use little_raft_sqlite::Database;
use std::thread;
use std::time::{Duration, Instant};

const PAGE: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(60);
const TABLE: little_raft_sqlite::Feed<String> = little_raft_sqlite::Feed::new("events");

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct InMemory {
    events: Feed<String>,
}

impl State for InMemory {
    /// How many events to push, and how many to keep.
    type Command = (u64, u64);
    type Outcome = ();

    const CLONES_ARE_INDEPENDENT: bool = true;

    fn apply(&mut self, (count, length): (u64, u64)) {
        for _ in 0..count {
            self.events.push("7".repeat(100));
            self.events.keep_last(length);
        }
    }
}

struct InSqlite {
    db: Database,
}

#[replicated(sqlite = ["PRAGMA little_raft_feed = events"])]
impl InSqlite {
    pub fn append(&mut self, count: u64, length: u64) -> little_raft_sqlite::Result<()> {
        for _ in 0..count {
            TABLE.push(&mut self.db, "7".repeat(100))?;
            TABLE.keep_last(&mut self.db, length)?;
        }
        Ok(())
    }
}

trait Subject: Sync {
    type Store: Store;
    fn handle(&self) -> &Handle<Self::Store>;
    fn append(&self, count: u64, length: u64) -> StoreResult<()>;
    fn page(&self, cursor: Cursor) -> StoreResult<Page<String>>;
}

impl Subject for Handle<InMemory> {
    type Store = InMemory;

    fn handle(&self) -> &Handle<InMemory> {
        self
    }

    fn append(&self, count: u64, length: u64) -> StoreResult<()> {
        Ok(self.submit((count, length)).wait()?)
    }

    fn page(&self, cursor: Cursor) -> StoreResult<Page<String>> {
        Ok(self.follow(|state| &state.events, cursor, PAGE, TIMEOUT).wait()?)
    }
}

impl Subject for Replicated<InSqlite> {
    type Store = ServiceStore<InSqlite>;

    fn handle(&self) -> &Handle<Self::Store> {
        self.handle()
    }

    fn append(&self, count: u64, length: u64) -> StoreResult<()> {
        Ok(self.client().append(count, length).wait()??)
    }

    fn page(&self, cursor: Cursor) -> StoreResult<Page<String>> {
        Ok(TABLE.follow(self, cursor, PAGE, TIMEOUT).wait()?)
    }
}

fn main() -> StoreResult<()> {
    println!(
        "| µs | events | an append | a page of 100 | a snapshot's pause, and the next write \
         | CPU per write with 1 reader | with 1,000 |\n| --- |{}",
        " ---: |".repeat(6)
    );
    for length in [10_000, 1_000_000] {
        // Not the temporary directory, which is often in memory.
        let dir = tempfile::tempdir_in(".")?;
        let host = Host::open(&dir, "feeds", "127.0.0.1:0")?;
        let mut config = Config::new([host.address()]).bootstrapping();
        // A comparison reads the whole state in the background, which would count as our CPU time.
        config.consistency_check_interval = None;
        measure("a `State`", &host.start("memory", config.clone(), InMemory::default())?, length)?;
        measure("SQLite", &Replicated::<InSqlite>::start(&host, "sqlite", config)?, length)?;
    }
    Ok(())
}

fn measure(name: &str, subject: &impl Subject, length: u64) -> StoreResult<()> {
    const BATCH: u64 = 10_000;
    const RUNS: u64 = 9;
    (0..length / BATCH).try_for_each(|_| subject.append(BATCH, length))?;
    let append = median(RUNS, || subject.append(BATCH, length))? / BATCH as f64;
    let end = length + RUNS * BATCH;
    let middle = subject.handle().cursor_at(end - length / 2)?;
    let page = median(1000, || subject.page(middle))?;
    let pause = median(RUNS, || {
        let view = subject.handle().read_stale(Store::snapshot)??;
        subject.append(1, length).map(|()| view)
    })?;
    let one = with_readers(subject, 1, end + RUNS, length)?;
    let many = with_readers(subject, 1000, end + RUNS + WRITES, length)?;
    println!("| {name} | {length} | {append:.2} | {page:.0} | {pause:.0} | {one:.0} | {many:.0} |");
    Ok(())
}

/// The median time in microseconds, without the time for dropping the result.
fn median<R>(runs: u64, run: impl Fn() -> StoreResult<R>) -> StoreResult<f64> {
    let mut times = Vec::new();
    for _ in 0..runs {
        let began = Instant::now();
        let _result = run()?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6)
}

const WRITES: u64 = 500;

/// The CPU time in microseconds for one write of one event, which all readers get.
fn with_readers(subject: &impl Subject, readers: usize, end: u64, length: u64) -> StoreResult<f64> {
    let read = || -> StoreResult<()> {
        let mut cursor = subject.handle().cursor_at(end)?;
        while subject.handle().number_of(cursor)? < end + WRITES {
            cursor = subject.page(cursor)?.next;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let readers = Vec::from_iter((0..readers).map(|_| scope.spawn(read)));
        let before = cpu_time();
        (0..WRITES).try_for_each(|_| subject.append(1, length))?;
        readers.into_iter().try_for_each(|reader| reader.join().expect("no reader panics"))?;
        Ok((cpu_time() - before).as_secs_f64() * 1e6 / WRITES as f64)
    })
}
