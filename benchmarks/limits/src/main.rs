//! Three nodes as processes, with the default limits. See `../README.md`.

#[path = "../../../node/docs/on-disk/with_redb.rs"]
mod with_redb;

use little_raft_node::cli::serve_with;
use little_raft_node::{Client, Connect, Consistency, replicated};
use little_raft_node_logic::simulation::{Command, HEADER, SessionCall, arguments, fill_checksums};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{self, Child};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};
use with_redb::{Notes, NotesClient};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const MB: usize = 1 << 20;
const LONG_TIMEOUT: Duration = Duration::from_secs(1800);

/// An almost empty state, so that we only measure the node's own memory.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Sink {
    calls: u64,
}

#[replicated]
impl Sink {
    pub fn put(&mut self, _bytes: &[u8]) {
        self.calls += 1;
    }

    pub fn take(&mut self, bytes: usize) -> Vec<u8> {
        vec![7; bytes]
    }

    pub fn get(&self, bytes: usize) -> Vec<u8> {
        vec![7; bytes]
    }

    pub fn think(&self) {
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(1) {}
    }
}

fn address(id: usize) -> String {
    format!("127.0.0.1:{}", 7320 + id)
}

struct Nodes {
    program: &'static str,
    dir: tempfile::TempDir,
    processes: Vec<Child>,
}

impl Nodes {
    /// Node 1 leads.
    fn start(program: &'static str, count: usize) -> Result<Nodes> {
        let mut nodes = Nodes { program, dir: tempfile::tempdir()?, processes: Vec::new() };
        for id in 1..=count {
            nodes.processes.push(nodes.spawn(id, count)?);
        }
        client().transfer_leadership(1).wait()?;
        Ok(nodes)
    }

    fn spawn(&self, id: usize, founders: usize) -> Result<Child> {
        let nodes: Vec<_> =
            (1..=founders.max(id)).map(|id| format!("{id}={}", address(id))).collect();
        let mut command = process::Command::new(env::current_exe()?);
        command.args([self.program, "--id", &id.to_string(), "--nodes", &nodes.join(",")]);
        command.arg("--data").arg(self.dir.path().join(id.to_string()));
        Ok(command
            .args((id <= founders).then_some("--bootstrap"))
            .env("RUST_LOG", "warn")
            .spawn()?)
    }

    /// The peak resident memory of each node, in MB.
    fn peaks(&self) -> Vec<u64> {
        let peak = |process: &Child| {
            let status = fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
            let line = status.lines().find(|line| line.starts_with("VmHWM"))?;
            Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? >> 10)
        };
        self.processes.iter().filter_map(peak).collect()
    }

    /// The CPU time of each node, in seconds.
    fn cpu(&self) -> Vec<f64> {
        let seconds = |process: &Child| {
            let stat = fs::read_to_string(format!("/proc/{}/stat", process.id())).ok()?;
            let ticks = stat.split(' ').skip(13).take(2).filter_map(|it| it.parse::<f64>().ok());
            Some(ticks.sum::<f64>() / 100.0)
        };
        self.processes.iter().filter_map(seconds).collect()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn client() -> Client {
    Client::connect([address(1)]).with_timeout(LONG_TIMEOUT)
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = (HEADER - 4 + body.len()) as u32;
    let mut frame = [&length.to_le_bytes()[..], &[kind], &1_u64.to_le_bytes()].concat();
    frame.resize(HEADER, 0);
    frame.extend(body);
    fill_checksums(&mut frame);
    frame
}

fn read_frame(from: &mut TcpStream) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    from.read_exact(&mut frame)?;
    Ok(frame)
}

/// Opens `count` connections, each of which sends what `bytes` returns for its session and never
/// reads.
fn misbehave(node: usize, count: usize, bytes: impl Fn(u64) -> Result<Vec<u8>>) -> Result<()> {
    let mut connections = Vec::new();
    for _ in 0..count {
        let mut connection = TcpStream::connect(address(node))?;
        connection.write_all(&frame(1, b"\x01\x01\xa6Client"))?;
        connection.write_all(&frame(3, &postcard::to_stdvec(&Command::Open)?))?;
        read_frame(&mut connection)?;
        let session = postcard::from_bytes(&read_frame(&mut connection)?[26..])?;
        connections.push((connection, bytes(session)?));
    }
    thread::scope(|scope| {
        for (connection, bytes) in &connections {
            let _ = connection.set_write_timeout(Some(Duration::from_secs(2)));
            scope.spawn(move || (&*connection).write_all(bytes).is_ok());
        }
        thread::sleep(Duration::from_secs(6));
    });
    Ok(())
}

fn takes(session: u64) -> Result<Vec<u8>> {
    let mut frames = Vec::new();
    for number in 1..=100 {
        let arguments = &arguments(&(MB,));
        let call = SessionCall { session, number, answered: 1, method: "take", arguments };
        frames.extend(frame(3, &postcard::to_stdvec(&Command::Call(call))?));
    }
    Ok(frames)
}

fn gets(_session: u64) -> Result<Vec<u8>> {
    let query = postcard::to_stdvec(&("get", arguments(&(MB,)), Consistency::Leader))?;
    Ok(frame(10, &query).repeat(100))
}

fn upload(timeout: Duration) -> Result<()> {
    let bytes = vec![7; 3 * MB];
    let put = |_| SinkClient::with(client().with_timeout(timeout)).put(&bytes);
    for call in (0..200).map(put).collect::<Vec<_>>() {
        let result = call.wait();
        if timeout == LONG_TIMEOUT {
            result?;
        }
    }
    Ok(())
}

/// Runs a function while one client makes small writes. Returns their max latency.
fn max_write_latency(
    call: impl Fn() + Sync,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let calls = scope.spawn(|| {
            let mut max_latency = Duration::ZERO;
            while !is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                call();
                max_latency = max_latency.max(began.elapsed());
                thread::sleep(Duration::from_millis(10));
            }
            max_latency
        });
        let result = meanwhile();
        is_over.store(true, Ordering::Relaxed);
        result.map(|()| calls.join().unwrap_or_default())
    })
}

fn budget() -> Result<()> {
    let unfinished = |_| Ok(frame(3, &vec![0; 3 * MB])[..3 * MB].to_vec());
    let loads: [(&str, &dyn Fn() -> Result<()>); 8] = [
        ("nothing", &|| Ok(())),
        ("200 clients upload 3 MB each", &|| upload(LONG_TIMEOUT)),
        ("the same, but they give up after 0.5 s", &|| upload(Duration::from_millis(500))),
        ("200 connections never finish 3 MB", &|| misbehave(1, 200, unfinished)),
        ("200 connections read no replies to queries", &|| misbehave(1, 200, gets)),
        ("the same at a follower", &|| misbehave(2, 200, gets)),
        ("200 connections read no results of commands", &|| misbehave(1, 200, takes)),
        ("the same at a follower", &|| misbehave(2, 200, takes)),
    ];
    println!(
        "| load | peak MB of the leader and the followers | max latency of small writes |\n\
         | --- | --- | --- |"
    );
    for (name, load) in loads {
        let nodes = Nodes::start("sink", 3)?;
        let sink = SinkClient::with(client());
        sink.put(&[]).wait()?;
        let max_latency = max_write_latency(|| drop(sink.put(&[]).wait()), load)?;
        println!("| {name} | {:?} | {max_latency:.0?} |", nodes.peaks());
    }
    Ok(())
}

fn reads() -> Result<()> {
    for consistency in [Consistency::Leader, Consistency::Local] {
        let nodes = Nodes::start("sink", 3)?;
        let connect = |id| SinkClient::connect([address(id)]).with_consistency(consistency);
        let clients = [1, 2, 3].map(connect);
        for _ in 0..1000 {
            for call in clients.each_ref().map(SinkClient::think) {
                call.wait()?;
            }
        }
        println!("3,000 reads of 1 ms, {consistency:?}: CPU seconds {:?}", nodes.cpu());
    }
    Ok(())
}

fn on_disk(megabytes: usize) -> Result<()> {
    const NOTE: usize = 4000;
    let mut nodes = Nodes::start("notes", 1)?;
    let notes = NotesClient::with(client());
    let note = "x".repeat(NOTE);
    let began = Instant::now();
    let mut calls = VecDeque::new();
    for _ in 0..megabytes * MB / NOTE {
        calls.push_back(notes.add(&note));
        if calls.len() > 256 {
            calls.pop_front().map(|call| call.wait()).transpose()?;
        }
    }
    notes.add(&note).wait()?;
    println!("{megabytes} MB written in {:.0?}; peak MB {:?}", began.elapsed(), nodes.peaks());

    nodes.processes[0].kill()?;
    nodes.processes[0].wait()?;
    let began = Instant::now();
    nodes.processes[0] = nodes.spawn(1, 1)?;
    notes.add(&note).wait()?;
    println!("after kill -9, the first write takes {:.2?}", began.elapsed());

    nodes.processes.push(nodes.spawn(2, 1)?);
    let began = Instant::now();
    let add = || Ok(client().add_node(2, address(2)).wait()?);
    let max_latency = max_write_latency(|| drop(notes.add(&note).wait()), add)?;
    println!("a new node votes after {:.0?}, beside up to 100 writes/s", began.elapsed());
    println!("their max latency was {max_latency:.0?}; peak MB {:?}", nodes.peaks());
    Ok(())
}

fn main() -> Result<()> {
    let words: Vec<String> = env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["sink", ..] => serve_with::<Sink>(&words[1..]),
        ["notes", ..] => serve_with::<Notes>(&words[1..]),
        ["budget"] => budget(),
        ["reads"] => reads(),
        ["on-disk", megabytes] => on_disk(megabytes.parse()?),
        _ => Err("usage: limits budget | reads | on-disk MEGABYTES".into()),
    }
}
