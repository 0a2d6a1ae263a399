//! Measures clusters of three processes on this machine, with their data on disk: a `State`, the
//! two traits, raft-rs, kv, etcd, and a baseline without consensus.

// Some of the helpers are only used for kv and etcd.
#![cfg_attr(not(feature = "etcd"), allow(dead_code))]

#[cfg(feature = "etcd")]
mod chart;
mod cloud_disks;
mod control;
#[cfg(feature = "etcd")]
mod control_plane;
mod delay;
#[cfg(feature = "etcd")]
mod etcd;
mod library;
mod load;
mod process;
mod program;
mod report;
mod rolling_restart;
mod side_by_side;

use crate::cloud_disks::FSYNC_MILLISECONDS;
use crate::load::{Load, Result, Run};
use crate::process::Process;
use crate::report::Report;
use crate::side_by_side::Call;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const USAGE: &str = "\
Usage: cargo run --release -p served -- [OPTION …] [SYSTEM …]

Each run measures every system once, in a new cluster. The tables show the medians of the runs.

--runs N          Default: 3
--seconds N       The duration of each load, such as 0.5. Default: 3
--only LIST       Some of side-by-side,write,read,watch,failover,rolling-restart,cloud-disks,
                  control-plane and, for the library, commands,single-calls,groups,idle-groups,
                  snapshot,large-state,disk-space,distant-quorum. Default: all
--calls LIST      For side-by-side: the bytes of a write, nested, vec, everywhere or read.
                  Default: 16,256,65536,nested,vec,everywhere,read
--in-flight LIST  For side-by-side: calls in flight. Default: 1,16,256
--load LIST       For write and read: clients x calls in flight per client.
                  Default: 1x1,16x16,16x64,256x1
--objects LIST    For control-plane: its sizes. Default: 10000,100000,1000000
SYSTEM            baseline, raft-rs, traits, library, kv or etcd. Default: all.
                  kv and etcd need the default features, and etcd must be on the PATH
";

/// These measurements of a system share one cluster.
const IN_ONE_CLUSTER: [&str; 5] = ["write", "read", "watch", "failover", "cloud-disks"];
/// How long a cluster is idle before a fault, so that all followers have caught up.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

type Workload = fn(&Load) -> Result<Run>;
/// Injects a fault into the process with this index.
type Fault<'a> = &'a mut dyn FnMut(usize) -> Result<()>;
/// Injects a fault into the leader. Returns the time until a write at a follower succeeds.
type Failover = fn(Fault) -> Result<Duration>;
/// Starts a cluster in the directory, which is set up for writes of this many bytes.
type StartForWrites = fn(&Path, usize) -> Result<Vec<Process>>;

struct System {
    name: &'static str,
    /// Starts three processes, which keep their data in this directory.
    start: fn(&Path) -> Result<Vec<Process>>,
    /// `None` if the system has remote clients, and so takes no part in `side-by-side`.
    start_for_writes_of: Option<StartForWrites>,
    /// Writes of 256 bytes.
    write: Workload,
    /// Linearizable reads of that value.
    read: Workload,
    failover: Option<Failover>,
    independent_callers: Option<cloud_disks::Callers>,
    rollout: Option<rolling_restart::Rollout>,
    /// Whether watches and a control plane can be measured.
    has_etcd_api: bool,
}

const SYSTEMS: &[System] = &[
    program::BASELINE,
    program::RAFT_RS,
    program::TRAITS,
    library::SYSTEM,
    #[cfg(feature = "etcd")]
    etcd::KV,
    #[cfg(feature = "etcd")]
    etcd::ETCD,
];

struct Options {
    runs: usize,
    duration: Duration,
    /// The number of clients, and of calls in flight per client.
    loads: Vec<(usize, usize)>,
    /// The rows of `side-by-side`: each of these calls, with each number in flight.
    calls: Vec<Call>,
    in_flight: Vec<usize>,
    objects: Vec<usize>,
    measurements: Vec<&'static str>,
    systems: Vec<&'static System>,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(options) = parse(&arguments) else {
        eprint!("{USAGE}");
        return ExitCode::from(2);
    };
    match measure_all(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn parse(arguments: &[String]) -> Option<Options> {
    let mut options = Options {
        runs: 3,
        duration: Duration::from_secs(3),
        loads: vec![(1, 1), (16, 16), (16, 64), (256, 1)],
        calls: vec![
            Call::Text(16),
            Call::Text(256),
            Call::Text(64 << 10),
            Call::Nested,
            Call::Bytes,
            Call::Everywhere,
            Call::Read,
        ],
        in_flight: vec![1, 16, 256],
        objects: vec![10_000, 100_000, 1_000_000],
        measurements: all_measurements().collect(),
        systems: Vec::new(),
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--runs" => options.runs = arguments.next()?.parse().ok()?,
            "--seconds" => options.duration = parse_seconds(arguments.next()?)?,
            "--calls" => options.calls = parse_list(arguments.next()?, Call::parse)?,
            "--in-flight" => options.in_flight = parse_list(arguments.next()?, parse_count)?,
            "--load" => options.loads = parse_list(arguments.next()?, parse_load)?,
            "--objects" => options.objects = parse_list(arguments.next()?, parse_count)?,
            "--only" => options.measurements = parse_list(arguments.next()?, parse_measurement)?,
            name => options.systems.push(SYSTEMS.iter().find(|system| system.name == name)?),
        }
    }
    if options.systems.is_empty() {
        options.systems = SYSTEMS.iter().collect();
    }
    (options.runs > 0 && !options.duration.is_zero()).then_some(options)
}

fn parse_list<T>(list: &str, parse_item: fn(&str) -> Option<T>) -> Option<Vec<T>> {
    list.split(',').map(parse_item).collect()
}

fn parse_seconds(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.parse().ok()?).ok()
}

fn parse_count(text: &str) -> Option<usize> {
    text.parse().ok().filter(|count| *count > 0)
}

fn parse_load(text: &str) -> Option<(usize, usize)> {
    let (clients, in_flight) = text.split_once('x')?;
    Some((clients.parse().ok()?, in_flight.parse().ok()?))
}

fn all_measurements() -> impl Iterator<Item = &'static str> {
    let studies = library::STUDIES.map(|(name, _)| name);
    [side_by_side::NAME, rolling_restart::NAME, "control-plane"]
        .into_iter()
        .chain(IN_ONE_CLUSTER)
        .chain(studies)
}

fn parse_measurement(text: &str) -> Option<&'static str> {
    all_measurements().find(|name| *name == text)
}

/// Alternates between the systems, so that noise on the machine affects them all equally.
fn measure_all(options: &Options) -> Result<()> {
    let mut report = Report::default();
    let is_selected = |measurement| options.measurements.contains(&measurement);
    for run in 1..=options.runs {
        eprintln!("run {run}");
        if is_selected(side_by_side::NAME) {
            side_by_side::measure(options, &mut report)?;
        }
        for system in &options.systems {
            if IN_ONE_CLUSTER.into_iter().any(is_selected) {
                measure(system, options, &mut report)?;
            }
            if is_selected(rolling_restart::NAME) {
                measure_rolling_restart(system, &mut report)?;
            }
            #[cfg(feature = "etcd")]
            if system.has_etcd_api && is_selected("control-plane") {
                measure_control_plane(system, options, &mut report)?;
            }
        }
    }
    if options.systems.iter().any(|system| system.name == library::SYSTEM.name) {
        library::study(&options.measurements, options.runs, &mut report)?;
    }
    print!("{report}");
    let results = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results");
    fs::create_dir_all(&results)?;
    fs::write(results.join("served.md"), report.to_string())?;
    #[cfg(feature = "etcd")]
    if is_selected("control-plane") {
        chart::draw(&report, &options.objects, &results.join("growth.svg"))?;
    }
    Ok(())
}

fn measure(system: &System, options: &Options, report: &mut Report) -> Result<()> {
    let is_selected = |measurement| options.measurements.contains(&measurement);
    // Not the temporary directory, which is often in memory.
    let dir = tempfile::tempdir_in(".")?;
    let mut servers = (system.start)(dir.path())?;
    for (operation, workload) in [("write", system.write), ("read", system.read)] {
        if !is_selected(operation) {
            continue;
        }
        for &(clients, in_flight) in &options.loads {
            let cpu_before = cpu_time(&servers)?;
            let run = workload(&Load { clients, in_flight, duration: options.duration })?;
            let cpu = cpu_time(&servers)? - cpu_before;
            let column = format!("{clients} × {in_flight}");
            let mut add = |table: String, value| report.add(&table, system.name, &column, value);
            add(format!("{operation}s/s"), run.calls as f64 / run.elapsed.as_secs_f64());
            add(format!("{operation} p99 latency, ms"), milliseconds(run.p99));
            let cpu_micros = cpu.as_secs_f64() * 1e6 / run.calls as f64;
            add(format!("CPU time per {operation}, µs"), cpu_micros);
        }
    }
    #[cfg(feature = "etcd")]
    if system.has_etcd_api && is_selected("watch") {
        report.add("events/s", system.name, "1,000 watchers", etcd::events(options.duration)?);
    }
    if let Some(failover) = system.failover.filter(|_| is_selected("failover")) {
        // A stopped process is like a machine that has failed: its connections stay open.
        std::thread::sleep(QUIET_PERIOD);
        let stopped = failover(&mut |leader| servers[leader].signal("STOP"))?;
        report.add("failover, ms", system.name, "kill -STOP", milliseconds(stopped));
        for server in &servers {
            server.signal("CONT")?;
        }
        std::thread::sleep(2 * QUIET_PERIOD);
        let killed = failover(&mut |leader| servers[leader].kill())?;
        report.add("failover, ms", system.name, "kill -9", milliseconds(killed));
    }
    if let Some(callers) = system.independent_callers.filter(|_| is_selected("cloud-disks")) {
        let mut add = |call: &str, run: Run| {
            for (figure, latency) in [("median", run.median), ("p99", run.p99)] {
                let table = format!("{figure} latency with fsyncs of {FSYNC_MILLISECONDS} ms, ms");
                report.add(&table, call, system.name, milliseconds(latency));
            }
        };
        cloud_disks::measure(&mut servers, callers, dir.path(), options.duration, &mut add)?;
    }
    Ok(())
}

fn measure_rolling_restart(system: &System, report: &mut Report) -> Result<()> {
    let Some(rollout) = system.rollout else { return Ok(()) };
    for (signal, column) in [("TERM", "SIGTERM"), ("KILL", "kill -9")] {
        let dir = tempfile::tempdir_in(".")?;
        let disruption = rollout.measure(dir.path(), signal)?;
        let mut add = |figure, value| {
            report.add(&format!("rolling restart: {figure}"), system.name, column, value);
        };
        add("unknown outcomes", disruption.unknown_outcomes as f64);
        add("longest write at the other nodes, ms", milliseconds(disruption.longest_write));
    }
    Ok(())
}

#[cfg(feature = "etcd")]
fn measure_control_plane(system: &System, options: &Options, report: &mut Report) -> Result<()> {
    for &objects in &options.objects {
        let dir = tempfile::tempdir_in(".")?;
        let mut servers = (system.start)(dir.path())?;
        let table = control_plane::table_name(objects);
        let mut add = |figure: &str, value| report.add(&table, figure, system.name, value);
        control_plane::measure(&mut servers, objects, &mut add)?;
    }
    Ok(())
}

fn cpu_time(servers: &[Process]) -> Result<Duration> {
    servers.iter().map(Process::cpu_time).sum()
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
