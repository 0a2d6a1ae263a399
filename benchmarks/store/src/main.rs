//! Runs `examples/redb_store` in four processes, on Linux:
//!
//! ```text
//! cargo run --release -p store -- [MEGABYTES] [WRITES_PER_SECOND]
//! ```
//!
//! Three are filled with 20 MB and restarted, and then filled with `MEGABYTES` and restarted again.
//! Finally the fourth joins, while the first writes texts of 1 kB at the given rate.

#[path = "../../../examples/redb_store/src/db.rs"]
mod db;
mod replica;
#[path = "../../../examples/redb_store/src/texts.rs"]
mod texts;

use little_raft_cluster::StoreResult;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

const SMALL_MEGABYTES: usize = 20;
const RESTARTS: usize = 5;

struct Process {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Process {
    fn start(dir: &Path, number: usize, addresses: &[String]) -> StoreResult<Process> {
        let mut child = Command::new(env::current_exe()?)
            .arg("replica")
            .arg(dir.join(number.to_string()))
            .arg(&addresses[number])
            .args(&addresses[..3])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let answers = BufReader::new(child.stdout.take().ok_or("no output")?);
        Ok(Process { child, answers })
    }

    fn ask(&mut self, request: &str) -> StoreResult<String> {
        writeln!(self.child.stdin.as_mut().ok_or("no input")?, "{request}")?;
        let mut answer = String::new();
        if self.answers.read_line(&mut answer)? == 0 {
            return Err(format!("a replica has failed at `{request}`").into());
        }
        Ok(answer.trim().into())
    }

    /// The most memory that it has ever had, in megabytes.
    fn peak_memory(&self) -> StoreResult<usize> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kibibytes: usize = line.ok_or("no VmHWM")?.trim_end_matches("kB").trim().parse()?;
        Ok(kibibytes * 1024 / 1_000_000)
    }

    /// The end of its input makes it stop cleanly.
    fn stop(&mut self) -> StoreResult<()> {
        drop(self.child.stdin.take());
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
    }
}

fn main() -> StoreResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("error"));
    let arguments = Vec::from_iter(env::args().skip(1));
    if let [role, dir, address, seeds @ ..] = &arguments[..]
        && role == "replica"
    {
        return replica::run(Path::new(dir), address, seeds);
    }
    let megabytes = arguments.first().map_or(Ok(2000), |text| text.parse())?;
    let rate = arguments.get(1).map_or(Ok(1000), |text| text.parse())?;
    measure(megabytes, rate)
}

fn measure(megabytes: usize, rate: usize) -> StoreResult<()> {
    let dir = tempfile::tempdir()?;
    let mut addresses = Vec::new();
    for listener in [(); 4].map(|()| TcpListener::bind("127.0.0.1:0")) {
        addresses.push(listener?.local_addr()?.to_string());
    }
    let start = |number| Process::start(dir.path(), number, &addresses);
    let mut processes = (0..3).map(start).collect::<StoreResult<Vec<_>>>()?;
    let mut filled = 0;
    for size in [SMALL_MEGABYTES, megabytes] {
        processes[0].ask(&format!("fill {filled} {size}"))?;
        filled = size;
        processes[2].ask("read")?;
        println!("with {size} MB, the peak memory is {:?} MB", peaks(&processes)?);
        let mut times = Vec::new();
        for _ in 0..RESTARTS {
            processes[2].stop()?;
            let began = Instant::now();
            processes[2] = start(2)?;
            processes[2].ask("read_stale")?;
            times.push(began.elapsed());
            processes[2].ask("read")?;
        }
        times.sort();
        println!("a clean restart takes {:.1?} until the first local read", times[RESTARTS / 2]);
    }

    let term = processes[0].ask("term")?;
    processes[0].ask(&format!("load {rate}"))?;
    let began = Instant::now();
    processes.push(start(3)?);
    processes[3].ask("read")?;
    let time = Duration::from_secs(began.elapsed().as_secs());
    println!("a fourth replica serves after {time:?}; meanwhile, {}", processes[0].ask("rest")?);
    println!("the term was {term}, and is now {}", processes[0].ask("term")?);
    println!("the peak memory is {:?} MB", peaks(&processes)?);
    let contents = [processes[0].ask("checksum")?, processes[3].ask("checksum")?];
    if contents[0] != contents[1] {
        return Err(format!("the replicas differ: {contents:?}").into());
    }
    Ok(())
}

fn peaks(processes: &[Process]) -> StoreResult<Vec<usize>> {
    processes.iter().map(Process::peak_memory).collect()
}
