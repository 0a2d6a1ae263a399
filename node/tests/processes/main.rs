//! Three processes that are killed, attacked, replaced, and run out of disk space, while clients
//! check that each of their calls is applied once and in order. Faults of the network, and longer
//! runs, are the job of `scripts/faults`.

#![cfg(unix)]
#![allow(missing_docs, unreachable_pub)]

mod nodes;
#[cfg(target_os = "linux")]
mod program;
#[cfg(target_os = "linux")]
mod replica_set;
#[cfg(target_os = "linux")]
mod runbook;
mod stopping;

use little_raft_node::cli::serve_with;
use little_raft_node::{CallError, Connect, replicated};
use nodes::Nodes;
use rustix::process::{Pid, Resource, Rlimit, Signal, setrlimit};
use serde::{Deserialize, Serialize};
use signal_hook::consts::signal::SIGXFSZ;
use std::collections::BTreeMap;
use std::env;
use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// What each client has written, in the order of its calls.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Diary {
    pages: BTreeMap<usize, Vec<u64>>,
    count: u64,
}

#[replicated]
impl Diary {
    /// Returns how many entries there are.
    pub fn write(&mut self, client: usize, entry: u64) -> u64 {
        self.pages.entry(client).or_default().push(entry);
        self.count += 1;
        self.count
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn entries(&self, client: usize) -> Vec<u64> {
        self.pages.get(&client).cloned().unwrap_or_default()
    }
}

/// Not a test: the program of a node, which the test below runs as a process of its own.
#[test]
#[ignore = "runs in a process of its own"]
fn node() {
    let arguments = env::var("NODE_ARGUMENTS").expect("only another test runs this one");
    // The usual limit for open files.
    let limit = Rlimit { current: Some(1024), maximum: Some(1024) };
    setrlimit(Resource::Nofile, limit).unwrap();
    // With this handler, a write past the file size limit fails as on a full disk, instead of
    // killing the process.
    signal_hook::flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false))).unwrap();
    let arguments: Vec<String> = arguments.split(' ').map(str::to_string).collect();
    if let Err(error) = serve_with::<Diary>(&arguments) {
        let _ = writeln!(std::io::stderr(), "{error}");
        std::process::exit(1);
    }
}

/// Writes until it is told to stop. Returns how many entries it wrote.
fn write(diary: &DiaryClient, client: usize, stop: &AtomicBool, written: &AtomicU64) -> u64 {
    let mut latest = 0;
    for entry in 0.. {
        if stop.load(Ordering::Relaxed) {
            return entry;
        }
        let call = diary.write(client, entry);
        let count = loop {
            match call.wait() {
                Ok(count) => break count,
                Err(CallError::Unknown) => {}
                Err(error) => panic!("entry {entry} of client {client}: {error}"),
            }
        };
        assert!(count > latest, "a call was done before the one that was made first");
        latest = count;
        written.fetch_add(1, Ordering::Relaxed);
        if entry % 50 == 0
            && let Ok(seen) = diary.count().wait()
        {
            assert!(seen >= latest, "a read gave {seen}, after {latest} was written");
        }
    }
    unreachable!()
}

#[test]
fn nothing_is_lost_and_nothing_is_done_twice() {
    let mut nodes = Nodes::start();
    let stop = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    let diary = DiaryClient::connect(nodes.addresses().into_values());
    let written_by = thread::scope(|scope| {
        let mut clients = Vec::new();
        for client in 0..16 {
            // Four clients share a connection, as threads of a program do.
            let diary = if client % 4 == 0 {
                DiaryClient::connect(nodes.addresses().into_values())
            } else {
                diary.clone()
            };
            let stop = &stop;
            let written = &written;
            clients.push(scope.spawn(move || write(&diary, client, stop, written)));
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            inject_faults(&mut nodes, &written);
        }));
        stop.store(true, Ordering::Relaxed);
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
        clients.into_iter().map(|client| client.join().unwrap()).collect::<Vec<_>>()
    });
    let diary = diary.with_timeout(Duration::from_secs(60));
    for (client, written) in written_by.iter().enumerate() {
        let entries = diary.entries(client).wait().unwrap();
        assert_eq!(entries, (0..*written).collect::<Vec<_>>(), "the entries of client {client}");
    }
    println!("{} calls, each done once", written.load(Ordering::Relaxed));
}

/// Injects each fault once. The clients must make progress after each one.
fn inject_faults(nodes: &mut Nodes, written: &AtomicU64) {
    let mut connections = Vec::new();
    for round in 0..7 {
        let ids = nodes.ids();
        let id = ids[rand::random_range(0..ids.len())];
        match round {
            0 => nodes.crash(&[id]),
            1 => nodes.crash(&ids),
            2 => connections = open_many(&nodes.nodes[&id].address),
            3 => {
                // Stop the node the way a service manager would.
                nodes.signal(id, Signal::TERM);
                nodes.wait_for_end(id);
                nodes.restart(id);
            }
            4 => fill_disk(nodes, id),
            5 => nodes.wipe_and_add(id),
            _ => nodes.wipe_and_replace(id),
        }
        wait_for_progress(written);
    }
    drop(connections);
}

/// Makes a node's writes fail. It must stop, and recover once there is space again.
fn fill_disk(nodes: &mut Nodes, id: u64) {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::prlimit;
        let limit = Rlimit { current: Some(0), maximum: None };
        let process = Pid::from_child(&nodes.nodes[&id].process);
        prlimit(Some(process), Resource::Fsize, limit).unwrap();
        assert_eq!(nodes.wait_for_end(id).code(), Some(1));
        nodes.restart(id);
    }
}

/// More connections than the node can have: silent ones, and some that send half a request or
/// nonsense.
fn open_many(address: &str) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for number in 0..1_040 {
        let Ok(mut connection) = TcpStream::connect(address) else { continue };
        let _ = match number % 4 {
            0 => connection.write_all(&[200, 0, 0, 0, 3, 1]),
            1 => connection.write_all(b"GET / HTTP/1.1\r\n\r\n"),
            _ => Ok(()),
        };
        connections.push(connection);
    }
    connections
}

fn wait_for_progress(written: &AtomicU64) {
    let goal = written.load(Ordering::Relaxed) + 200;
    let deadline = Instant::now() + Duration::from_secs(60);
    while written.load(Ordering::Relaxed) < goal {
        assert!(Instant::now() < deadline, "the clients do not get on");
        thread::sleep(Duration::from_millis(5));
    }
}
