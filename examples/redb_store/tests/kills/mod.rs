//! Kills an example's processes while they are being written to. `examples/stores` uses this too.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use std::{array, thread};
use tempfile::TempDir;
use test_support::{Process, SetOnDrop, free_address, wait_for};

/// Each write has this much padding, so that the log is compacted every few dozen writes.
const PADDING: usize = 20_000;

struct Replica {
    child: Process,
    answers: BufReader<ChildStdout>,
}

pub(crate) struct Cluster {
    program: &'static str,
    arguments: &'static [&'static str],
    dir: TempDir,
    /// The last one is not an initial member.
    pub(crate) addresses: [String; 4],
    processes: [Mutex<Option<Replica>>; 4],
    /// Their IDs, with which we can kill them in the middle of a request.
    pids: [AtomicUsize; 4],
}

impl Cluster {
    fn start(&self, number: usize) {
        let mut slot = self.processes[number].lock().unwrap();
        *slot = None;
        let mut command = Command::new(self.program);
        command
            .args(self.arguments)
            .arg(self.dir.path().join(number.to_string()))
            .arg(&self.addresses[number])
            .args(&self.addresses[..3])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = Process::spawn(&mut command);
        self.pids[number].store(child.id() as usize, SeqCst);
        let answers = BufReader::new(child.stdout.take().unwrap());
        *slot = Some(Replica { child, answers });
    }

    fn kill(&self, number: usize) {
        let command = format!("kill -9 {}", self.pids[number].load(SeqCst));
        assert!(Command::new("sh").args(["-c", &command]).status().unwrap().success());
    }

    /// `None` unless the request has succeeded.
    pub(crate) fn ask(&self, number: usize, request: &str) -> Option<String> {
        let mut slot = self.processes[number].lock().unwrap();
        let process = slot.as_mut()?;
        writeln!(process.child.stdin.as_mut()?, "{request}").ok()?;
        let mut answer = String::new();
        process.answers.read_line(&mut answer).ok()?;
        Some(answer.strip_prefix("ok ")?.strip_suffix('\n')?.into())
    }
}

/// Panics if a write is lost or applied twice.
pub(crate) fn check_writes(program: &'static str, arguments: &'static [&'static str]) -> Cluster {
    let cluster = Cluster {
        program,
        arguments,
        dir: TempDir::new().unwrap(),
        addresses: array::from_fn(|_| free_address()),
        processes: Default::default(),
        pids: Default::default(),
    };
    (0..3).for_each(|number| cluster.start(number));
    wait_for("the bootstrap", || cluster.ask(0, "bootstrap"));
    let acknowledged = Mutex::new(BTreeSet::new());
    let next = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let write_at = |number| {
        while !is_done.load(SeqCst) {
            let id = next.fetch_add(1, SeqCst);
            cluster.ask(number, &format!("append padding-{id} {}", "x".repeat(PADDING)));
            match cluster.ask(number, &format!("append list {id},")) {
                Some(_) => _ = acknowledged.lock().unwrap().insert(id),
                None => thread::sleep(Duration::from_millis(10)),
            }
        }
    };
    let wait_for_writes = |count| {
        let goal = acknowledged.lock().unwrap().len() + count;
        wait_for("writes", || (acknowledged.lock().unwrap().len() >= goal).then_some(()));
    };
    thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        for number in 0..3 {
            scope.spawn(move || write_at(number));
        }
        for number in 0..3 {
            wait_for_writes(40);
            cluster.kill(number);
            wait_for_writes(20);
            cluster.start(number);
        }
        // By now, the log is compacted, so this one needs a snapshot.
        cluster.start(3);
        wait_for("the fourth replica", || cluster.ask(3, "get list"));
        wait_for_writes(20);
        (0..4).for_each(|number| cluster.kill(number));
        (0..4).for_each(|number| cluster.start(number));
        wait_for_writes(20);
    });

    // A write whose process was killed may still be on its way.
    let list = wait_for("equal lists", || {
        let lists = BTreeSet::from_iter((0..4).map(|number| cluster.ask(number, "get list")));
        if lists.len() == 1 { lists.into_iter().next()? } else { None }
    });
    let applied = Vec::from_iter(list.split_terminator(',').map(|id| id.parse::<usize>().unwrap()));
    let distinct = BTreeSet::from_iter(applied.iter().copied());
    assert_eq!(distinct.len(), applied.len(), "a write was applied twice: {list}");
    assert!(acknowledged.lock().unwrap().is_subset(&distinct), "a write was lost: {list}");
    cluster
}
