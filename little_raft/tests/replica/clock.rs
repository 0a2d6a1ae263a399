//! The wall clock can be set back or ahead. The `timer` crate follows it, but the replica must not.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use crate::support::*;
use std::process::Command;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fs, thread};

/// The source of a C library that makes the wall clock stand still.
const STOPPED_CLOCK: &str = r"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (clock != CLOCK_REALTIME) return syscall(SYS_clock_gettime, clock, now);
    now->tv_sec = 1000000000;
    now->tv_nsec = 0;
    return 0;
}
";

/// The source of a C library that makes the wall clock jump a year ahead soon after the start. It
/// uses the nanoseconds field to report how many times the clock has been read.
const JUMPING_CLOCK: &str = r"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static _Atomic long readings;

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock != CLOCK_REALTIME) return result;
    now->tv_nsec = ++readings % 1000000000;
    if (readings > 3) now->tv_sec += 365 * 24 * 3600;
    return result;
}
";

#[test]
fn a_replica_does_not_depend_on_the_time_of_day() {
    run_with(STOPPED_CLOCK, "run_while_the_clock_stands_still");
}

#[test]
fn a_step_of_the_wall_clock_causes_no_work() {
    run_with(JUMPING_CLOCK, "run_while_the_clock_jumps");
}

/// Runs one of the ignored tests below in a process whose wall clock is replaced by `clock`.
fn run_with(clock: &str, test: &str) {
    let directory = env::temp_dir().join(format!("little_raft_{test}_{}", std::process::id()));
    fs::create_dir_all(&directory).unwrap();
    let source = directory.join("clock.c");
    let library = directory.join("clock.so");
    fs::write(&source, clock).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source);
    assert!(compiler.status().expect("Rust needs cc as well").success());
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", &format!("clock::{test}"), "--ignored", "--nocapture"])
        .env("LD_PRELOAD", &library)
        .output()
        .unwrap();
    fs::remove_dir_all(&directory).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("1 passed"), "{text}\n{errors}");
}

#[test]
#[ignore = "runs in a process of its own"]
fn run_while_the_clock_stands_still() {
    let before = SystemTime::now();
    thread::sleep(HEARTBEAT);
    assert_eq!(SystemTime::now(), before, "the clock stands still");
    let user = Arc::default();
    let replica = Running::start(&user, new_replica(&user));
    replica.wait_until("an election", |user| user.leaders == [Some(1)]);
    replica.write(7);
    replica.wait_until("the number", |user| user.written == [NOOP, 7]);
    replica.wait_until("a status", User::leads);
}

#[test]
#[ignore = "runs in a process of its own"]
fn run_while_the_clock_jumps() {
    let replica = Running::leader();
    replica.wait_until("some time", |user| user.count("register_status") >= 100);
    // A timer that tried to make up for the missed year would read the clock nonstop. And each
    // alarm takes a few readings, so this also shows that an idle replica sets none.
    let readings = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().subsec_nanos() as usize;
    assert!(readings > 3, "the clock has jumped");
    assert!(readings < 50, "{readings} readings in 100 iterations");
}
