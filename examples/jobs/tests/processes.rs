//! Runs the scheduler as real processes, which we kill, add and mix up.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};
use tempfile::TempDir;
use test_support::free_address;

const PROGRAM: &str = env!("CARGO_BIN_EXE_jobs");

fn wait_for<V>(what: &str, mut check: impl FnMut() -> Option<V>) -> V {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(Instant::now() < deadline, "waited a minute for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

struct Process {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Process {
    fn ask(&mut self, request: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{request}").unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        answer.trim_end().to_string()
    }

    /// Repeats a request until it succeeds.
    fn insist(&mut self, request: &str) -> String {
        wait_for(request, || Some(self.ask(request)).filter(|it| !it.starts_with("error: ")))
    }
}

/// Dropping a process is a `kill -9`.
impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Cluster {
    running: BTreeMap<usize, Process>,
    dir: TempDir,
    addresses: [String; 4],
    /// How many of the addresses are those of founders.
    founders: usize,
}

impl Cluster {
    fn found() -> Cluster {
        let mut cluster = Cluster {
            running: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
            addresses: [(); 4].map(|()| free_address()),
            founders: 3,
        };
        (1..=3).for_each(|id| cluster.start(id));
        for process in cluster.running.values_mut() {
            process.insist("list");
        }
        cluster
    }

    fn data(&self, id: usize) -> String {
        self.dir.path().join(id.to_string()).display().to_string()
    }

    fn log(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("{id}.log"))
    }

    /// The founders are never told the address of replica 4.
    fn start(&mut self, id: usize) {
        self.start_with(id, Command::new(PROGRAM));
    }

    fn start_with(&mut self, id: usize, mut command: Command) {
        command.arg(self.data(id)).arg(&self.addresses[id - 1]);
        command.args(&self.addresses[..self.founders]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(fs::File::create(self.log(id)).unwrap()).spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        self.running.insert(id, Process { child, answers });
    }

    /// Sends a request to the running process with the lowest number, and returns its answer.
    fn ask(&mut self, request: &str) -> String {
        self.running.values_mut().next().unwrap().insist(request)
    }
}

#[test]
fn the_jobs_survive_kills() {
    let mut cluster = Cluster::found();
    for round in 1..=4 {
        let answer = cluster.ask(&format!("add before-{round}"));
        assert_eq!(answer, format!("{} waiting", 2 * round - 1));
        let victim = round % 3 + 1;
        cluster.running.remove(&victim);
        let answer = cluster.ask(&format!("add after-{round}"));
        assert_eq!(answer, format!("{} waiting", 2 * round));
        cluster.start(victim);
    }
    let claimed = cluster.ask("claim ann");
    assert_eq!(claimed, "do after-1");
    cluster.running.clear();
    (1..=3).for_each(|id| cluster.start(id));
    let list = cluster.ask("list");
    assert!(list.starts_with("jobs: after-1 (ann), after-2 (waiting)"), "{list}");
}

#[test]
fn a_new_member_gets_a_snapshot_and_is_found_by_a_replica_that_was_never_told_its_address() {
    let mut cluster = Cluster::found();
    for number in 0..250 {
        cluster.ask(&format!("add job-{number}"));
    }
    cluster.start(4);
    cluster.ask(&format!("add-voter {}", cluster.addresses[3]));
    assert!(fs::read_to_string(cluster.log(4)).unwrap().contains("installed a snapshot"));

    // Three of four make a quorum, so each of these needs the new one.
    cluster.running.retain(|id, _| *id == 4);
    cluster.start(1);
    cluster.start(2);
    let answer = cluster.ask("add one-more");
    assert_eq!(answer, "251 waiting");
}

#[test]
fn a_replica_whose_directory_is_missing_refuses_requests_until_it_is_added_again() {
    let mut cluster = Cluster::found();
    cluster.ask("add old");
    cluster.running.remove(&3);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.start(3);
    let answer = cluster.running.get_mut(&3).unwrap().ask("list");
    assert!(answer.starts_with("error: "), "{answer}");

    cluster.ask(&format!("add-voter {}", cluster.addresses[2]));
    // The other two are only a quorum if replica 3 has its vote back.
    cluster.running.remove(&1);
    assert_eq!(cluster.running.get_mut(&3).unwrap().insist("add new"), "2 waiting");
}

#[test]
fn a_process_whose_replica_fails_exits_although_its_input_is_still_open() {
    let mut cluster = Cluster::found();
    let mut failing = cluster.running.remove(&3).unwrap();
    // The storage notices that this file is missing at its next write.
    fs::remove_file(PathBuf::from(cluster.data(3)).join("groups/main/lock")).unwrap();
    let status = wait_for("the process to exit", || {
        cluster.ask(&format!("add {}", "long".repeat(1000)));
        failing.child.try_wait().unwrap()
    });
    assert!(!status.success());
}

#[test]
fn a_directory_that_is_left_over_from_an_earlier_cluster_is_kept_out() {
    let mut cluster = Cluster::found();
    cluster.ask("add old");
    cluster.running.clear();
    cluster.founders = 2;
    for id in [1, 2] {
        fs::remove_dir_all(cluster.data(id)).unwrap();
        cluster.start(id);
    }
    cluster.ask("list");
    cluster.start(3);
    let is_refused = |log: String| log.contains("another founding").then_some(());
    wait_for("a warning", || is_refused(fs::read_to_string(cluster.log(1)).unwrap()));
    cluster.ask("add new");
    let list = cluster.ask("list");
    assert_eq!(list, "jobs: new (waiting)");
}

#[cfg(target_os = "linux")]
#[test]
fn a_process_that_could_start_no_threads_for_a_while_takes_part_again() {
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::process::CommandExt;

    let mut cluster = Cluster::found();
    cluster.running.remove(&1);
    // The limit does not apply to root, so in that case replica 1 gets another user.
    let user = match cluster.dir.path().metadata().unwrap().uid() {
        0 => 65534,
        own => own,
    };
    let program = cluster.dir.path().join("jobs");
    let succeeds = |command: &mut Command| assert!(command.status().unwrap().success());
    succeeds(Command::new("cp").arg(PROGRAM).arg(&program));
    succeeds(Command::new("chown").args(["-R", &user.to_string()]).arg(cluster.dir.path()));
    let mut command = Command::new(program);
    command.uid(user);
    cluster.start_with(1, command);
    cluster.ask("add first");
    let process = format!("--pid={}", cluster.running[&1].child.id());
    let limit_threads = |count: usize| {
        succeeds(Command::new("prlimit").args([&process, &format!("--nproc={count}:")]).uid(user));
    };

    limit_threads(1);
    cluster.running.remove(&2);
    cluster.start(2);
    let has_failed = |log: String| log.contains("cannot accept a connection").then_some(());
    wait_for("a warning", || has_failed(fs::read_to_string(cluster.log(1)).unwrap()));
    limit_threads(4096);
    cluster.running.remove(&3);
    assert_eq!(cluster.ask("add second"), "2 waiting");
}

#[cfg(target_os = "linux")]
#[test]
fn a_process_that_runs_out_of_file_descriptors_for_a_while_does_not_stop() {
    let mut cluster = Cluster::found();
    let mut starved = cluster.running.remove(&3).unwrap();
    let process = format!("--pid={}", starved.child.id());
    let limit_files = |count: usize| {
        let limit = format!("--nofile={count}:");
        assert!(Command::new("prlimit").args([&process, &limit]).status().unwrap().success());
    };
    limit_files(3);
    // Its log needs a new segment at some point, and it gets stuck there.
    wait_for("a warning", || {
        cluster.ask(&format!("add {}", "long".repeat(1000)));
        fs::read_to_string(cluster.log(3)).unwrap().contains("is stuck").then_some(())
    });
    limit_files(1024);
    assert!(starved.insist("list").starts_with("jobs"));
}
