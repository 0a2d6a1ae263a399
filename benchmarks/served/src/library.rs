//! `little_raft_cluster`. Its servers and their clients are the program in `benchmarks/library`.
//!
//! Besides the usual loads, this has the studies that only concern the library.

use crate::cloud_disks::{CALLERS, Callers, MAX_PAUSE};
use crate::control::{Connection, parse_run, request};
use crate::load::{Load, Result, Run, retry};
use crate::process::Process;
use crate::program::{ADDRESSES, CONTROL_ADDRESSES, build_program, find_leader, run, run_at};
use crate::report::Report;
use crate::rolling_restart::{Outcome, Rollout, STATE_BYTES, Writer};
use crate::{Fault, System, cpu_time, delay, milliseconds};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

pub const SYSTEM: System = System {
    name: "library",
    start: |dir| Setup::default().start(dir),
    // The library compacts its log by size, so it needs no setting for that.
    start_for_writes_of: Some(|dir, _| Setup::default().start(dir)),
    write: |load| run("write", load),
    read: |load| run("read", load),
    failover: Some(failover),
    independent_callers: Some(Callers { find_leader, run: run_independently }),
    rollout: Some(Rollout { start: start_for_rollout, find_leader, connect: connect_writer }),
    has_etcd_api: false,
};

/// Starts a cluster in the directory, and adds its figures.
type Study = fn(&Path, &mut dyn FnMut(&str, f64)) -> Result<()>;

pub const STUDIES: [(&str, Study); 8] = [
    ("commands", commands),
    ("single-calls", single_calls),
    ("groups", groups),
    ("idle-groups", idle_groups),
    ("snapshot", snapshot),
    ("large-state", large_state),
    ("disk-space", disk_space),
    ("distant-quorum", distant_quorum),
];

const DURATION: Duration = Duration::from_secs(5);
const SHORT: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Setup {
    more_groups: usize,
    state_bytes: usize,
    /// Whether the state is in a persistent map, whose clones share their data.
    is_persistent: bool,
    /// The time that a packet takes from one server to another.
    delay: Option<Duration>,
}

impl Setup {
    fn start(&self, dir: &Path) -> Result<Vec<Process>> {
        let program = build_program("library")?;
        // With a delay, a server's peers know it by the address of its proxy.
        let mut seeds = Vec::new();
        for address in ADDRESSES.iter() {
            seeds.push(match self.delay {
                Some(delay) => delay::proxy(address, delay)?,
                None => address.to_string(),
            });
        }
        let mut processes = Vec::new();
        for (index, control) in CONTROL_ADDRESSES.iter().enumerate() {
            let mut command = Command::new(&program);
            command.arg(dir.join((index + 1).to_string()));
            command.args([1 + self.more_groups, self.state_bytes].map(|number| number.to_string()));
            command.arg(if self.is_persistent { "persistent" } else { "plain" });
            command.arg(control).arg(&ADDRESSES[index]).arg(&seeds[index]).args(&seeds);
            processes.push(Process::spawn(command)?);
        }
        find_leader()?;
        Ok(processes)
    }
}

fn run_independently(server: usize, operation: &str, duration: Duration) -> Result<Run> {
    let line =
        format!("{operation} {CALLERS} 1 {} {}", duration.as_millis(), MAX_PAUSE.as_millis());
    parse_run(&request(&CONTROL_ADDRESSES[server], &line)?)
}

fn start_for_rollout(dir: &Path) -> Result<Vec<Process>> {
    let servers = Setup { state_bytes: STATE_BYTES, ..Setup::default() }.start(dir)?;
    // A group that has been running for a while has a snapshot.
    snapshot_at_all()?;
    Ok(servers)
}

fn connect_writer(server: usize) -> Result<Writer> {
    let mut connection = Connection::open(&CONTROL_ADDRESSES[server])?;
    Ok(Box::new(move || match connection.request("put").as_deref().map(str::trim) {
        Ok("done") => Outcome::Done,
        Ok("refused") => Outcome::Refused,
        Ok(_) => Outcome::Unknown("OutcomeUnknown".into()),
        Err(error) => Outcome::Unknown(error.to_string()),
    }))
}

fn find_follower() -> Result<usize> {
    Ok((find_leader()? + 1) % CONTROL_ADDRESSES.len())
}

/// Runs `work` for each server at the same time.
fn at_all<R: Send>(work: impl Fn(&str) -> Result<R> + Sync) -> Result<Vec<R>> {
    let work = &work;
    thread::scope(|scope| {
        let threads =
            CONTROL_ADDRESSES.each_ref().map(|address| scope.spawn(move || work(address)));
        threads.into_iter().map(|it| it.join().map_err(|_| "a thread has panicked")?).collect()
    })
}

fn snapshot_at_all() -> Result<()> {
    at_all(|address| request(address, "snapshot")).map(drop)
}

/// The CPU time of all servers for each of the calls that `work` counts, in microseconds.
fn cpu_per_call(servers: &[Process], work: impl FnOnce() -> Result<usize>) -> Result<f64> {
    let before = cpu_time(servers)?;
    let calls = work()?;
    Ok((cpu_time(servers)? - before).as_secs_f64() * 1e6 / calls as f64)
}

fn failover(fault: Fault) -> Result<Duration> {
    let leader = find_leader()?;
    fault(leader)?;
    let started = Instant::now();
    request(&CONTROL_ADDRESSES[(leader + 1) % CONTROL_ADDRESSES.len()], "write 1 1 0")?;
    Ok(started.elapsed())
}

/// Runs the studies with these names, `runs` times each.
pub fn study(names: &[&str], runs: usize, report: &mut Report) -> Result<()> {
    for (name, study) in STUDIES.iter().filter(|(name, _)| names.contains(name)) {
        for _ in 0..runs {
            let dir = tempfile::tempdir_in(".")?;
            study(dir.path(), &mut |figure, value| report.add(name, figure, "library", value))?;
        }
    }
    Ok(())
}

/// What the type of a command costs.
fn commands(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let servers = Setup::default().start(dir)?;
    let cost = |operation: &str, in_flight| {
        let load = Load { clients: 1, in_flight, duration: SHORT };
        cpu_per_call(&servers, || Ok(run(operation, &load)?.calls))
    };
    add("a text of 256 bytes, CPU µs per write", cost("write", 256)?);
    add("a struct with ten fields, CPU µs per write", cost("order", 256)?);
    for kib in [64, 1024] {
        let micros = cost(&format!("vec {}", kib << 10), 4096 / kib)?;
        add(&format!("a Vec<u8> of {kib} KiB, CPU ns per byte"), micros * 1e3 / (kib << 10) as f64);
    }
    Ok(())
}

/// One caller with one call in flight.
fn single_calls(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let _servers = Setup::default().start(dir)?;
    let rate = |server, operation| -> Result<f64> {
        let run = run_at(server, operation, &Load { clients: 1, in_flight: 1, duration: SHORT })?;
        Ok(run.calls as f64 / run.elapsed.as_secs_f64())
    };
    for operation in ["write", "read"] {
        add(&format!("{operation}s/s at the leader"), rate(find_leader()?, operation)?);
        add(&format!("{operation}s/s at a follower"), rate(find_follower()?, operation)?);
    }
    let leader = find_leader()?;
    let cores = thread::available_parallelism()?.get();
    let is_done = AtomicBool::new(false);
    let busy = thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    std::hint::spin_loop()
                }
            });
        }
        let rate = rate(leader, "write");
        is_done.store(true, Relaxed);
        rate
    });
    add("writes/s at the leader, while other threads compute on all cores", busy?);
    Ok(())
}

/// The same 256 writes in flight, spread over more and more groups, each at its leader.
fn groups(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    for groups in [1, 16, 256] {
        let setup = Setup { more_groups: groups - 1, ..Setup::default() };
        let servers = setup.start(&dir.join(groups.to_string()))?;
        let line = format!("spread {} {}", 256 / groups, SHORT.as_millis());
        let count = |address: &str| Ok(request(address, &line)?.trim().parse::<usize>()?);
        let cost = cpu_per_call(&servers, || Ok(at_all(count)?.iter().sum()))?;
        add(&format!("CPU µs per write, groups: {groups}"), cost);
    }
    Ok(())
}

fn idle_groups(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let servers = Setup { more_groups: 63, ..Setup::default() }.start(dir)?;
    // New groups compare their states first.
    thread::sleep(Duration::from_secs(10));
    let before = cpu_time(&servers)?;
    thread::sleep(DURATION);
    let per_process = (cpu_time(&servers)? - before) / 3;
    add(
        "CPU time of a process with 64 groups, % of a core",
        100.0 * per_process.div_duration_f64(DURATION),
    );
    add("its threads", servers[0].status_field("Threads")?);
    Ok(())
}

/// One client writes, while all three replicas take a snapshot at the same time.
fn write_during_snapshot() -> Result<Run> {
    let load = Load { clients: 1, in_flight: 1, duration: DURATION };
    thread::scope(|scope| {
        let writes = scope.spawn(|| run("write", &load));
        thread::sleep(Duration::from_millis(500));
        snapshot_at_all()?;
        writes.join().map_err(|_| "a thread has panicked")?
    })
}

fn snapshot(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let servers = Setup { state_bytes: 100_000_000, ..Setup::default() }.start(dir)?;
    // We measure a group that has been running for a while, and not one that was just bootstrapped.
    for _ in 0..2 {
        write_during_snapshot()?;
    }
    for server in &servers {
        server.reset_peak_memory()?;
    }
    add(
        "longest write beside a snapshot of 100 MB, ms",
        milliseconds(write_during_snapshot()?.longest),
    );
    let peaks =
        servers.iter().map(|server| server.megabytes("VmHWM")).collect::<Result<Vec<_>>>()?;
    add("peak memory, MB", peaks.into_iter().fold(0.0, f64::max));
    Ok(())
}

fn large_state(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    for (map, is_persistent) in [("BTreeMap", false), ("imbl::OrdMap", true)] {
        let setup = Setup { state_bytes: 500_000_000, is_persistent, ..Setup::default() };
        let mut servers = setup.start(&dir.join(is_persistent.to_string()))?;
        let mut add = |figure, value| add(&format!("500 MB in a {map}: {figure}"), value);
        let term =
            || -> Result<f64> { Ok(request(&CONTROL_ADDRESSES[0], "term")?.trim().parse()?) };
        let earlier_term = term()?;
        add("longest write beside a snapshot, ms", milliseconds(write_during_snapshot()?.longest));
        add("new terms meanwhile", term()? - earlier_term);

        let follower = find_follower()?;
        servers[follower].restart()?;
        retry(|| request(&CONTROL_ADDRESSES[follower], "write 1 1 0"))?;
        let before = servers[follower].cpu_time()?;
        request(&CONTROL_ADDRESSES[follower], "snapshot")?;
        let time = servers[follower].cpu_time()? - before;
        add("CPU s of the first snapshot after a restart", time.as_secs_f64());
    }
    Ok(())
}

fn disk_space(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let _servers = Setup { state_bytes: 50_000, ..Setup::default() }.start(dir)?;
    // The old segments of a log are only freed once it has gone through a few of them.
    let mut writes = 0;
    while writes < 1_000_000 {
        writes += run("write", &Load { clients: 16, in_flight: 16, duration: DURATION })?.calls;
    }
    let mut largest = 0;
    for replica in fs::read_dir(dir)? {
        largest = largest.max(size_of_files(&replica?.path())?);
    }
    add("a state of 50 KB after a million writes, MiB", largest as f64 / f64::from(1 << 20));
    Ok(())
}

fn size_of_files(path: &Path) -> Result<u64> {
    if path.is_dir() {
        return fs::read_dir(path)?.map(|entry| size_of_files(&entry?.path())).sum();
    }
    // A snapshot may have been deleted since we listed it.
    Ok(fs::metadata(path).map_or(0, |file| file.len()))
}

fn distant_quorum(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let _servers =
        Setup { delay: Some(Duration::from_millis(50)), ..Setup::default() }.start(dir)?;
    for (clients, in_flight) in [(1, 1), (16, 1), (16, 16)] {
        let writes = run("write", &Load { clients, in_flight, duration: DURATION })?;
        for (figure, latency) in [("median", writes.median), ("p99", writes.p99)] {
            let load = format!("{clients} × {in_flight} with round trips of 100 ms");
            add(&format!("{figure} latency at {load}, ms"), milliseconds(latency));
        }
    }
    Ok(())
}
