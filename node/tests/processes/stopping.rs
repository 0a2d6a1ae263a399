//! Processes that must keep serving, or exit, while something around them hangs.

use crate::DiaryClient;
use little_raft_node::Connect;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGTERM;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;
use std::{env, fs, thread};
use test_support::free_address;

fn run_test(name: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", name, "--ignored", "--nocapture"]).stdout(Stdio::null());
    command
}

/// Starts a node whose standard error stays full for as long as the returned socket is open.
fn start_with_full_log(dir: &Path, address: &str) -> (Child, UnixStream) {
    let (unread, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(b"\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    let arguments = format!("--id 1 --data {} --nodes 1={address} --bootstrap", dir.display());
    let mut node = run_test("node");
    node.env("NODE_ARGUMENTS", arguments).stderr(OwnedFd::from(log));
    (node.spawn().unwrap(), unread)
}

#[test]
fn a_node_serves_and_stops_although_nobody_reads_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let (mut node, _unread) = start_with_full_log(dir.path(), &address);
    let diary = DiaryClient::connect([address]).with_timeout(Duration::from_secs(60));
    let written = diary.write(0, 0).wait();
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert!(node.wait().unwrap().success());
    assert_eq!(written, Ok(1));
}

#[test]
fn a_node_that_fails_exits_although_nobody_reads_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let data = dir.path().join("data");
    let (mut node, _unread) = start_with_full_log(&data, &address);
    let diary = DiaryClient::connect([address]).with_timeout(Duration::from_secs(60));
    let written = diary.write(0, 0).wait();
    fs::rename(data, dir.path().join("moved")).unwrap();
    let (sender, exited) = channel();
    thread::spawn(move || sender.send(node.wait().unwrap().code()));
    assert_eq!(exited.recv_timeout(Duration::from_secs(60)), Ok(Some(1)));
    assert_eq!(written, Ok(1));
}

/// Not a test: a program that is told to stop, and never does.
#[test]
#[ignore = "runs in a process of its own"]
fn hang() {
    env::var("MAY_HANG").expect("only another test runs this one");
    little_raft_node::cli::limit_shutdown(Duration::from_millis(10)).unwrap();
    signal_hook::low_level::raise(SIGTERM).unwrap();
    thread::sleep(Duration::from_secs(60));
}

#[test]
fn a_shutdown_that_hangs_is_cut_short() {
    assert_eq!(run_test("stopping::hang").env("MAY_HANG", "1").status().unwrap().code(), Some(1));
}
