//! Processes that must keep serving, or exit, while something around them hangs.

use crate::DiaryClient;
use little_raft_node::Connect;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGTERM;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, thread};
use test_support::free_address;

fn run_test(name: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", name, "--ignored", "--nocapture"]).stdout(Stdio::null());
    command
}

#[test]
fn a_node_serves_and_stops_although_nobody_reads_its_log() {
    let (_unread, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(b"\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let arguments =
        format!("--id 1 --data {} --nodes 1={address} --bootstrap", dir.path().display());
    let mut node = run_test("node");
    let mut node =
        node.env("NODE_ARGUMENTS", arguments).stderr(OwnedFd::from(log)).spawn().unwrap();

    let diary = DiaryClient::connect([address]).with_timeout(Duration::from_secs(60));
    let written = diary.write(0, 0).wait();
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    assert!(node.wait().unwrap().success());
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
