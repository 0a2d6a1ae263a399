//! Measures large states: how long it takes to save and to load them, and how long calls wait while a node
//! writes a snapshot.

use little_raft_node::{CallError, Client, Connect, State, replicated, serve_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

const USAGE: &str = "\
Usage: cargo run --release -p states -- formats [COUNT …]
       cargo run --release -p states -- pauses [--jobs N] [--seconds N]

formats  saves and loads a list and a map with so many jobs, by default 100,000, a million and ten million.
pauses   writes to three nodes while their state grows to so many jobs, by default 1.5 million, and for a minute
         after that. Then a fourth node joins, and gets a snapshot. Shows how long calls wait at most.
";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Job {
    name: String,
    owner: String,
    created: u64,
    priority: u32,
    is_done: bool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    jobs: BTreeMap<u64, Job>,
    latest: Vec<u8>,
}

fn job(id: u64) -> Job {
    let name = format!("job number {id}");
    let owner = format!("owner {}", id % 1000);
    let created = 1_700_000_000_000_000 + id;
    Job { name, owner, created, priority: id as u32 % 10, is_done: false }
}

#[replicated]
impl Jobs {
    pub fn add(&mut self, jobs: Vec<Job>) {
        for job in jobs {
            self.jobs.insert(self.jobs.len() as u64, job);
        }
    }

    pub fn finish(&mut self, id: u64, report: Vec<u8>) -> bool {
        self.latest = report;
        self.jobs.get_mut(&id).is_some_and(|job| !std::mem::replace(&mut job.is_done, true))
    }
}

type Result<R> = std::result::Result<R, Box<dyn Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let texts: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match texts.as_slice() {
        ["node", ..] => serve_with::<Jobs>(&arguments[1..])?,
        ["load", "list", path] => load::<Vec<Job>>(Path::new(path))?,
        ["load", "map", path] => load::<Jobs>(Path::new(path))?,
        ["formats"] => formats(&[100_000, 1_000_000, 10_000_000])?,
        ["formats", counts @ ..] => {
            let counts: std::result::Result<Vec<u64>, _> =
                counts.iter().map(|count| count.parse()).collect();
            formats(&counts?)?;
        }
        ["pauses", options @ ..] => {
            let option = |name: &str, usual| match options.iter().position(|option| *option == name)
            {
                Some(place) => options.get(place + 1).ok_or(USAGE)?.parse().map_err(|_| USAGE),
                None => Ok(usual),
            };
            pauses(option("--jobs", 1_500_000)?, option("--seconds", 60)?)?;
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

fn seconds(run: impl FnOnce() -> io::Result<()>) -> io::Result<f64> {
    let began = Instant::now();
    run()?;
    Ok(began.elapsed().as_secs_f64())
}

fn formats(counts: &[u64]) -> Result<()> {
    println!("      jobs         clone     save    trial     size      load   memory");
    for count in counts {
        let list: Vec<Job> = (0..*count).map(job).collect();
        println!("{count:10} list {}", measure("list", &list)?);
        let mut map = Jobs::default();
        map.add(list);
        println!("{count:10} map  {}", measure("map", &map)?);
    }
    Ok(())
}

/// Saves a state, tries the file, and has another process load it. Returns the figures.
fn measure<S: State>(kind: &str, state: &S) -> Result<String> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join(kind);
    let began = Instant::now();
    let capture = state.capture();
    let clone = began.elapsed().as_secs_f64();
    let save = seconds(|| {
        let mut to = BufWriter::with_capacity(1 << 20, File::create(&path)?);
        capture(&mut to)?;
        to.into_inner()?.sync_all()
    })?;
    #[cfg(not(feature = "earlier"))]
    let trial = seconds(|| S::try_load(&mut open(&path)?))?;
    #[cfg(feature = "earlier")]
    let trial = 0.0;
    let loaded = Command::new(env::current_exe()?).args(["load", kind]).arg(&path).output()?;
    let loaded = String::from_utf8(loaded.stdout)?;
    let size = fs::metadata(&path)?.len() / 1_000_000;
    Ok(format!("{clone:6.3} s {save:6.3} s {trial:6.3} s {size:5} MB  {loaded}"))
}

fn open(path: &Path) -> io::Result<BufReader<File>> {
    Ok(BufReader::with_capacity(1 << 20, File::open(path)?))
}

/// Loads a state in a process of its own, and shows how much memory that took at most.
fn load<S: State>(path: &Path) -> Result<()> {
    let took = seconds(|| {
        std::mem::forget(S::load(&mut open(path)?)?);
        Ok(())
    })?;
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    let peak: u64 = peak.trim().trim_end_matches(" kB").parse()?;
    print!("{took:6.3} s {:5} MB", peak / 1000);
    Ok(())
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn pauses(jobs: u64, seconds: u64) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let address = |id: usize| format!("127.0.0.1:{}", 7_640 + id);
    let start = |id: usize, options: &[&str]| {
        let nodes: Vec<_> = (1..=id.max(3)).map(|id| format!("{id}={}", address(id))).collect();
        let mut command = Command::new(env::current_exe()?);
        command.args(["node", "--id", &id.to_string(), "--nodes", &nodes.join(",")]).args(options);
        command.arg("--data").arg(folder.path().join(id.to_string())).spawn().map(Process)
    };
    let _processes = [start(1, &[])?, start(2, &[])?, start(3, &[])?, start(4, &["--join"])?];
    let addresses = [1, 2, 3].map(address);
    let client = Client::connect(addresses).with_timeout(Duration::from_secs(120));
    let client = JobsClient::with(client);
    client.add(Vec::new()).wait()?;
    let stop = AtomicBool::new(false);
    let times = thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..16 {
            let client = client.clone();
            let stop = &stop;
            threads.push(scope.spawn(move || write(&client, number, jobs, stop)));
        }
        let filled = fill(&client, jobs);
        thread::sleep(Duration::from_secs(seconds));
        let added = client.client().add_node(4, address(4)).wait();
        stop.store(true, Ordering::Relaxed);
        filled?;
        added?;
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| "a client panicked")?.map_err(Box::from))
            .collect::<Result<Vec<_>>>()
    })?;
    let mut times: Vec<Duration> = times.into_iter().flatten().collect();
    times.sort();
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    let snapshots = fs::read_dir(folder.path().join("1/snapshots"))?.count();
    println!(
        "{jobs} jobs, {} calls of 1 kB: median {:?}, 99.9 % {:?}, longest {:?}; {snapshots} snapshots kept",
        times.len(),
        at(0.5),
        at(0.999),
        at(1.0),
    );
    io::stdout().flush()?;
    Ok(())
}

/// Adds so many jobs, a thousand with each call.
fn fill(client: &JobsClient, count: u64) -> Result<()> {
    for first in (0..count).step_by(1000) {
        client.add((first..count.min(first + 1000)).map(job).collect()).wait()?;
    }
    Ok(())
}

/// Makes one call after the other. Returns how long each took.
fn write(
    client: &JobsClient,
    number: u64,
    jobs: u64,
    stop: &AtomicBool,
) -> std::result::Result<Vec<Duration>, CallError> {
    let mut times = Vec::new();
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let began = Instant::now();
        client.finish((round * 16 + number) % jobs, vec![7; 1000]).wait()?;
        times.push(began.elapsed());
    }
    Ok(times)
}
