//! Measures clusters of three processes on this machine, with their data on disk: the library, kv,
//! etcd, and a baseline without consensus.

mod baseline;
mod baseline_client;
mod chart;
mod cloud_disks;
mod control;
mod control_plane;
mod delay;
mod etcd;
mod library;
mod load;
mod process;
mod report;

use crate::cloud_disks::FSYNC_MILLISECONDS;
use crate::load::{Load, Result, Run};
use crate::process::Process;
use crate::report::Report;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const USAGE: &str = "\
Usage: cargo run --release -p served -- [OPTION …] [SYSTEM …]

Each run measures every system once, in a new cluster. The tables show the medians of the runs.

--runs N       Default: 3
--seconds N    The duration of each load. Default: 3
--load LIST    Clients x calls in flight per client. Default: 1x1,16x16,16x64,256x1
--objects LIST The sizes of the control plane. Default: 10000,100000,1000000
--only LIST    Some of write,read,watch,failover,cloud-disks,control-plane and, for the library,
               commands,single-calls,groups,idle-groups,snapshot,
               large-state,disk-space,distant-quorum. Default: all
SYSTEM         baseline, library, kv or etcd. Default: all. etcd must be on the PATH
";

const MEASUREMENTS: [&str; 6] =
    ["write", "read", "watch", "failover", "cloud-disks", "control-plane"];
/// How long a cluster is idle before a fault, so that all followers have caught up.
const QUIET_PERIOD: Duration = Duration::from_millis(500);

type Workload = fn(&Load) -> Result<Run>;
/// Injects a fault into the process with this index.
type Fault<'a> = &'a mut dyn FnMut(usize) -> Result<()>;
/// Injects a fault into the leader. Returns the time until a write at a follower succeeds.
type Failover = fn(Fault) -> Result<Duration>;

struct System {
    name: &'static str,
    /// Starts three processes, which keep their data in this directory.
    start: fn(&Path) -> Result<Vec<Process>>,
    /// Writes of 256 bytes.
    write: Workload,
    /// Linearizable reads of that value.
    read: Option<Workload>,
    failover: Option<Failover>,
    independent_callers: Option<cloud_disks::Callers>,
    /// Whether watches and a control plane can be measured.
    has_etcd_api: bool,
}

const SYSTEMS: [System; 4] = [baseline::SYSTEM, library::SYSTEM, etcd::KV, etcd::ETCD];

struct Options {
    runs: usize,
    duration: Duration,
    /// The number of clients, and of calls in flight per client.
    loads: Vec<(usize, usize)>,
    objects: Vec<usize>,
    measurements: Vec<&'static str>,
    systems: Vec<&'static System>,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.first().map(String::as_str) {
        Some("serve-baseline") => baseline::serve(&arguments[1..]),
        _ => match parse(&arguments) {
            Some(options) => measure_all(&options),
            None => {
                eprint!("{USAGE}");
                return ExitCode::from(2);
            }
        },
    };
    match outcome {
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
        objects: vec![10_000, 100_000, 1_000_000],
        measurements: all_measurements().collect(),
        systems: Vec::new(),
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--runs" => options.runs = arguments.next()?.parse().ok()?,
            "--seconds" => options.duration = Duration::from_secs(arguments.next()?.parse().ok()?),
            "--load" => options.loads = parse_list(arguments.next()?, parse_load)?,
            "--objects" => options.objects = parse_list(arguments.next()?, |it| it.parse().ok())?,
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

fn parse_load(text: &str) -> Option<(usize, usize)> {
    let (clients, in_flight) = text.split_once('x')?;
    Some((clients.parse().ok()?, in_flight.parse().ok()?))
}

fn all_measurements() -> impl Iterator<Item = &'static str> {
    MEASUREMENTS.into_iter().chain(library::STUDIES.map(|(name, _)| name))
}

fn parse_measurement(text: &str) -> Option<&'static str> {
    all_measurements().find(|name| *name == text)
}

/// Alternates between the systems, so that noise on the machine affects them all equally.
fn measure_all(options: &Options) -> Result<()> {
    let mut report = Report::default();
    for run in 1..=options.runs {
        for system in &options.systems {
            eprintln!("run {run}: {}", system.name);
            measure(system, options, &mut report)?;
            if system.has_etcd_api && options.measurements.contains(&"control-plane") {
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
    if options.measurements.contains(&"control-plane") {
        chart::draw(&report, &options.objects, &results.join("growth.svg"))?;
    }
    Ok(())
}

fn measure(system: &System, options: &Options, report: &mut Report) -> Result<()> {
    let is_selected = |measurement| options.measurements.contains(&measurement);
    // Not the temporary directory, which is often in memory.
    let dir = tempfile::tempdir_in(".")?;
    let mut servers = (system.start)(dir.path())?;
    for (operation, workload) in [("write", Some(system.write)), ("read", system.read)] {
        let Some(workload) = workload.filter(|_| is_selected(operation)) else { continue };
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
