//! One of the processes. It answers each line of its input with one line.

use crate::db::Db;
use crate::texts::{self, Command, TEXTS};
use little_raft_cluster::{Config, Handle, Host, StoreResult};
use redb::{ReadableDatabase, ReadableTable};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// A row of this size fills a page of 16 KiB.
const ROW_BYTES: usize = 16_000;
/// The load comes in this many bursts a second.
const BURSTS: u32 = 50;

pub(crate) fn run(dir: &Path, address: &str, seeds: &[String]) -> StoreResult<()> {
    fs::create_dir_all(dir)?;
    let host = Host::open(dir.join("raft"), "benchmark", address)?;
    let db = Db::open(&dir.join("texts.redb"))?;
    let replica = &host.start("texts", Config::new(seeds).bootstrapping().joining(), db)?;
    let is_resting = &AtomicBool::new(false);
    thread::scope(|scope| {
        let mut load = None;
        for request in io::stdin().lines() {
            let answer = match Vec::from_iter(request?.split(' '))[..] {
                ["fill", from, to] => fill(replica, from.parse()?, to.parse()?)?,
                ["read"] => retry(|| replica.read(read_row).wait())?,
                ["read_stale"] => retry(|| replica.read_stale(read_row))?,
                ["term"] => replica.status().ok_or("it has stopped")?.term.to_string(),
                ["checksum"] => checksum(replica)?,
                ["load", rate] => {
                    let rate = rate.parse()?;
                    load = Some(scope.spawn(move || write_steadily(replica, rate, is_resting)));
                    String::new()
                }
                ["rest"] => {
                    is_resting.store(true, Relaxed);
                    load.take().ok_or("there is no load")?.join().map_err(|_| "a panic")?
                }
                _ => return Err("an unknown request".into()),
            };
            println!("{answer}");
        }
        Ok(())
    })
}

fn retry<V, E>(mut attempt: impl FnMut() -> Result<V, E>) -> V {
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(_) => thread::sleep(Duration::from_micros(200)),
        }
    }
}

fn read_row(db: &Db) -> StoreResult<String> {
    let row = texts::get(&db.database.begin_read()?, &key_of_row(0))?;
    Ok(row.unwrap_or_default().len().to_string())
}

fn key_of_row(number: usize) -> String {
    format!("row-{number:09}")
}

fn fill(replica: &Handle<Db>, from_megabytes: usize, to_megabytes: usize) -> StoreResult<String> {
    retry(|| replica.read(|_| ()).wait());
    let [first, end] = [from_megabytes, to_megabytes].map(|size| size * 1_000_000 / ROW_BYTES);
    let append = |row| Command::Append { key: key_of_row(row), text: "x".repeat(ROW_BYTES) };
    for batch in Vec::from_iter(first..end).chunks(64) {
        for pending in Vec::from_iter(batch.iter().map(|row| replica.submit(append(*row)))) {
            pending.wait()?;
        }
    }
    Ok(String::new())
}

fn write_steadily(replica: &Handle<Db>, rate: u32, is_resting: &AtomicBool) -> String {
    let began = Instant::now();
    let mut due_at = began;
    let mut writes = 0;
    let mut failures = 0;
    let mut longest = Duration::ZERO;
    while !is_resting.load(Relaxed) {
        let sent_at = Instant::now();
        let mut burst = Vec::new();
        for _ in 0..rate / BURSTS {
            let key = format!("write-{writes:09}");
            burst.push(replica.submit(Command::Append { key, text: "y".repeat(1000) }));
            writes += 1;
        }
        failures += burst.into_iter().map(|write| write.wait()).filter(Result::is_err).count();
        longest = longest.max(sent_at.elapsed());
        due_at += Duration::from_secs(1) / BURSTS;
        thread::sleep(due_at.saturating_duration_since(Instant::now()));
    }
    let rate = f64::from(writes) / began.elapsed().as_secs_f64();
    format!(
        "{rate:.0} writes a second were made, {failures} failed, and the longest took {longest:.0?}"
    )
}

fn checksum(replica: &Handle<Db>) -> StoreResult<String> {
    let view = retry(|| replica.read(|db| db.database.begin_read()).wait())?;
    let mut hasher = DefaultHasher::new();
    for row in view.open_table(TEXTS)?.iter()? {
        let (key, text) = row?;
        (key.value(), text.value()).hash(&mut hasher);
    }
    Ok(hasher.finish().to_string())
}
