//! `little_raft_cluster`. Its servers and their clients are the program in `benchmarks/library`.
//!
//! Besides the usual loads, this has the studies that only concern the library.

use crate::control::{leader, parse_run, request};
use crate::load::{Load, Result, Run, retry};
use crate::process::{Process, build};
use crate::report::Report;
use crate::{Fault, System, cpu_time, delay, milliseconds};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

pub const SYSTEM: System = System {
    name: "library",
    start: |dir| Setup::default().start(dir),
    write: |load| run("write", load),
    read: Some(|load| run("read", load)),
    failover: Some(failover),
    has_etcd_api: false,
};

/// Starts a cluster in the directory, and adds its figures.
type Study = fn(&Path, &mut dyn FnMut(&str, f64)) -> Result<()>;

pub const STUDIES: [(&str, Study); 5] = [
    ("idle-groups", idle_groups),
    ("snapshot", snapshot),
    ("disk-space", disk_space),
    ("slow-disk", slow_disk),
    ("distant-quorum", distant_quorum),
];

const ADDRESSES: [&str; 3] = ["127.0.0.1:7371", "127.0.0.1:7372", "127.0.0.1:7373"];
const CONTROL_ADDRESSES: [&str; 3] = ["127.0.0.1:7381", "127.0.0.1:7382", "127.0.0.1:7383"];
const DURATION: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Setup<'a> {
    more_groups: usize,
    state_bytes: usize,
    preload: Option<&'a Path>,
    /// The time that a packet takes from one server to another.
    delay: Option<Duration>,
}

impl Setup<'_> {
    fn start(&self, dir: &Path) -> Result<Vec<Process>> {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let program = match env::var_os("LIBRARY_PROGRAM") {
            Some(program) => program.into(),
            None => {
                build(&workspace, "library").map(|()| workspace.join("target/release/library"))?
            }
        };
        // With a delay, a server's peers know it by the address of its proxy.
        let mut founders = Vec::new();
        for address in ADDRESSES {
            founders.push(match self.delay {
                Some(delay) => delay::proxy(address, delay)?,
                None => address.to_string(),
            });
        }
        let mut processes = Vec::new();
        for (index, control) in CONTROL_ADDRESSES.iter().enumerate() {
            let mut command = Command::new(&program);
            command.arg(dir.join((index + 1).to_string()));
            command.args([1 + self.more_groups, self.state_bytes].map(|number| number.to_string()));
            command.arg(control).arg(ADDRESSES[index]).arg(&founders[index]).args(&founders);
            command.envs(self.preload.map(|library| ("LD_PRELOAD", library)));
            processes.push(Process::spawn(command)?);
        }
        find_leader()?;
        Ok(processes)
    }
}

fn find_leader() -> Result<usize> {
    retry(|| leader(&CONTROL_ADDRESSES, "leader"))
}

fn run(operation: &str, load: &Load) -> Result<Run> {
    let Load { clients, in_flight, duration } = load;
    let line = format!("{operation} {clients} {in_flight} {}", duration.as_millis());
    parse_run(&request(CONTROL_ADDRESSES[find_leader()?], &line)?)
}

fn failover(fault: Fault) -> Result<Duration> {
    let leader = find_leader()?;
    fault(leader)?;
    let started = Instant::now();
    request(CONTROL_ADDRESSES[(leader + 1) % CONTROL_ADDRESSES.len()], "write 1 1 0")?;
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

fn idle_groups(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let servers = Setup { more_groups: 63, ..Setup::default() }.start(dir)?;
    thread::sleep(Duration::from_secs(1));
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
fn snapshot(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let servers = Setup { state_bytes: 100_000_000, ..Setup::default() }.start(dir)?;
    let write_during_snapshot = || {
        let load = Load { clients: 1, in_flight: 1, duration: DURATION };
        thread::scope(|scope| {
            let snapshots = CONTROL_ADDRESSES.map(|address| {
                scope.spawn(move || {
                    thread::sleep(Duration::from_millis(500));
                    request(address, "snapshot")
                })
            });
            let writes = run("write", &load);
            for snapshot in snapshots {
                snapshot.join().map_err(|_| "a thread has panicked")??;
            }
            writes
        })
    };
    // We measure a group that has been running for a while, and not what its founding has left.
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

fn slow_disk(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    /// What `slow_fsync.c` adds.
    const FSYNC: Duration = Duration::from_millis(50);
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../library/slow_fsync.c");
    let library = dir.canonicalize()?.join("slow_fsync.so");
    if !Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source)
        .status()?
        .success()
    {
        return Err("cannot compile slow_fsync.c".into());
    }
    let _servers = Setup { preload: Some(&library), ..Setup::default() }.start(dir)?;
    let writes = run("write", &Load { clients: 16, in_flight: 1, duration: DURATION })?;
    add("median latency with 16 callers, in fsyncs", writes.median.div_duration_f64(FSYNC));
    Ok(())
}

fn distant_quorum(dir: &Path, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let _servers =
        Setup { delay: Some(Duration::from_millis(50)), ..Setup::default() }.start(dir)?;
    for (clients, in_flight) in [(1, 1), (16, 1), (16, 16)] {
        let writes = run("write", &Load { clients, in_flight, duration: DURATION })?;
        let figure =
            format!("median latency at {clients} × {in_flight} with round trips of 100 ms, ms");
        add(&figure, milliseconds(writes.median));
    }
    Ok(())
}
