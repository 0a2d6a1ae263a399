//! The example `sum` as three processes, of which one is killed again and again.

#[allow(dead_code)] // Here the arguments come in variables.
#[path = "../examples/sum.rs"]
mod sum;

use little_raft_sim::free_address;
use std::env;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

const DIR: &str = "LITTLE_RAFT_SUM_DIR";
const ID: &str = "LITTLE_RAFT_SUM_ID";
const ADDRESSES: &str = "LITTLE_RAFT_SUM_ADDRESSES";

#[test]
#[ignore = "runs in a process of its own"]
fn replica() {
    let [id, dir, addresses] = [ID, DIR, ADDRESSES].map(|name| env::var(name).unwrap());
    let addresses: Vec<String> = addresses.split(' ').map(str::to_string).collect();
    sum::run(id.parse().unwrap(), &dir, &addresses).unwrap();
}

struct Process {
    child: Child,
    numbers: ChildStdin,
    lines: Receiver<String>,
}

impl Process {
    fn start(id: usize, dir: &Path, addresses: &str) -> Process {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "replica", "--ignored", "--nocapture"]);
        command.env(ID, id.to_string()).env(DIR, dir.join(id.to_string()));
        command.env(ADDRESSES, addresses).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Process { numbers: child.stdin.take().unwrap(), child, lines }
    }

    /// Adds a number. Returns the sum, or why there is none.
    fn add(&mut self, amount: i64) -> Result<i64, String> {
        writeln!(self.numbers, "{amount}").unwrap();
        loop {
            let line = self.lines.recv_timeout(Duration::from_secs(60)).expect("an answer");
            if let Some(sum) = line.strip_prefix("the sum is ") {
                return Ok(sum.parse().unwrap());
            }
            if let Some(reason) = line.strip_prefix("there is no result: ") {
                return Err(reason.to_string());
            }
        }
    }

    fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

/// Adds a number at the leader. Returns the sum, and the index of the leader.
fn add(processes: &mut [Process], amount: i64) -> (i64, usize) {
    loop {
        for (index, process) in processes.iter_mut().enumerate() {
            match process.add(amount) {
                Ok(sum) => return (sum, index),
                Err(reason) => assert!(reason.contains("does not lead"), "{reason}"),
            }
        }
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn the_sum_survives_kills() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| free_address()).join(" ");
    let start = |id| Process::start(id, dir.path(), &addresses);
    let mut ids = vec![1, 2, 3];
    let mut processes = vec![start(1), start(2), start(3)];
    for round in 1..=4 {
        let (sum, leader) = add(&mut processes, 5);
        assert_eq!(sum, 10 * round - 5);
        processes.remove(leader).kill();
        let killed = ids.remove(leader);
        let (sum, _) = add(&mut processes, 5);
        assert_eq!(sum, 10 * round);
        ids.push(killed);
        processes.push(start(killed));
    }
    for process in processes {
        process.kill();
    }
}
