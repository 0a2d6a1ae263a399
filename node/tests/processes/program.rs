//! A program with the usual mistakes, and a shell in which it is `./queue`.

use little_raft_node::cli::serve_with;
use little_raft_node::{Connect, OrStop, replicated};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::{Duration, Instant};
use std::{env, thread};

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Queue {
    jobs: Vec<u64>,
}

/// Whether the test has made a file `NAME.ID` for this node.
fn is_told(name: &str) -> bool {
    Path::new(&format!("{name}.{}", env::var("NODE").unwrap())).exists()
}

#[replicated]
impl Queue {
    pub fn push(&mut self, job: u64) -> usize {
        if is_told("full") {
            Err::<(), _>("no space left on the device").or_stop();
        }
        self.jobs.push(job);
        self.jobs.len() + usize::from(is_told("wrong"))
    }

    pub fn jobs(&self) -> Vec<u64> {
        self.jobs.clone()
    }

    pub fn endless(&self) {
        loop {
            thread::park();
        }
    }

    pub fn deadly(&mut self) {
        // Like a stack overflow, but without a core dump.
        process::exit(134);
    }
}

/// Not a test: the program.
#[test]
#[ignore = "runs in a process of its own"]
fn queue() {
    let arguments = env::var("QUEUE_ARGUMENTS").expect("only another test runs this one");
    let arguments: Vec<String> = arguments.split_whitespace().map(str::to_string).collect();
    if let Err(error) = serve_with::<Queue>(&arguments) {
        eprintln!("{error}");
        process::exit(1);
    }
}

/// A node leaves its process ID in `pid.ID`, and its log in `log.ID`.
const WRAPPER: &str = r#"#!/bin/sh
if [ "$1" = --id ]; then NODE=$2; elif [ $# = 0 ]; then NODE=${HOSTNAME##*-}; fi
if [ -n "$NODE" ]; then echo $$ > pid.$NODE; exec >> log.$NODE 2>&1; fi
NODE=${NODE:-none} QUEUE_ARGUMENTS="$*" exec "$TESTS" --exact program::queue --ignored --nocapture
"#;

/// A directory in which commands are run. Its nodes are killed when it is dropped.
pub struct Shell {
    dir: tempfile::TempDir,
    pub variables: BTreeMap<String, String>,
}

pub fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(90);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}: waited for too long");
        thread::sleep(Duration::from_millis(20));
    }
}

impl Shell {
    pub fn new() -> Shell {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("queue");
        // If we wrote the file ourselves, another thread could fork while it is open, and executing
        // it would then fail.
        let write = Command::new("sh")
            .args(["-c", r#"printf %s "$0" > "$1""#, WRAPPER])
            .arg(&program)
            .status();
        assert!(write.unwrap().success());
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        let tests = env::current_exe().unwrap().display().to_string();
        Shell { dir, variables: BTreeMap::from([("TESTS".into(), tests)]) }
    }

    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.into(), value.to_string());
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a command line and returns its output, as an `Err` if the command fails.
    pub fn try_run(&self, line: &str) -> Result<String, String> {
        let output = File::create(self.path("output")).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.dir).envs(&self.variables);
        let status = shell.stdout(output.try_clone().unwrap()).stderr(output).status().unwrap();
        let output = fs::read_to_string(self.path("output")).unwrap();
        if status.success() { Ok(output) } else { Err(output) }
    }

    pub fn run(&self, line: &str) -> String {
        self.try_run(line).unwrap_or_else(|output| panic!("`{line}` has failed:\n{output}"))
    }

    pub fn log(&self, id: u64) -> String {
        fs::read_to_string(self.path(&format!("log.{id}"))).unwrap_or_default()
    }

    pub fn pid(&self, id: u64) -> Option<i32> {
        fs::read_to_string(self.path(&format!("pid.{id}"))).ok()?.trim().parse().ok()
    }

    pub fn is_running(&self, id: u64) -> bool {
        // There may be nobody to reap the process, so a zombie does not count as running.
        let threads = self.pid(id).and_then(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
        let states = threads.into_iter().flatten().flatten();
        let mut states = states.filter_map(|it| fs::read_to_string(it.path().join("stat")).ok());
        states.any(|state| !state.contains(") Z "))
    }

    /// Waits for a node to exit with `text` in its log.
    pub fn wait_for_end(&self, id: u64, text: &str) {
        wait_for(text, || self.log(id).contains(text) && !self.is_running(id));
    }

    pub fn kill(&self, id: u64) {
        if let Some(pid) = self.pid(id).and_then(Pid::from_raw).filter(|_| self.is_running(id)) {
            let _ = kill_process(pid, Signal::KILL);
        }
        self.wait_for_end(id, "");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for id in 0..5 {
            self.kill(id);
            if thread::panicking() {
                println!("node {id}:\n{}", self.log(id));
            }
        }
    }
}

pub fn client(addresses: impl IntoIterator<Item = String>) -> QueueClient {
    QueueClient::connect(addresses).with_timeout(Duration::from_secs(90))
}
