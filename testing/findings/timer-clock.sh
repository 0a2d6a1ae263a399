#!/usr/bin/env bash
# timer 0.2.0: a repeated callback follows the clock of the machine, not the time that passes.
#
# It runs every 100 ms. When the clock is set back by 10 seconds, as after a correction by NTP,
# nothing runs for 10 seconds, although no time that a program can measure with `Instant` is
# missing. When the clock is set ahead, or the machine wakes up after a sleep, all missed calls are
# made at once. So heartbeats, retries and leases need a wait of their own besides it, such as
# `recv_timeout`.
#
# Needs Rust and Linux. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/Cargo.toml" <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
chrono = "=0.4.46"
libc = "0.2"
timer = "=0.2.0"
END
cat > "$dir/src/main.rs" <<'END'
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering::SeqCst};
use std::{sync::Arc, thread, time::Duration};

static SECONDS_AHEAD: AtomicI64 = AtomicI64::new(0);

/// Stands before the function of the system, so that this program can set its clock.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    if clock == libc::CLOCK_REALTIME {
        unsafe { (*time).tv_sec += SECONDS_AHEAD.load(SeqCst) };
    }
    result as libc::c_int
}

fn main() {
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let timer = timer::Timer::new();
    let _guard = timer.schedule_repeating(chrono::Duration::milliseconds(100), move || {
        counter.fetch_add(1, SeqCst);
    });
    let calls_in_2_seconds = || {
        calls.store(0, SeqCst);
        thread::sleep(Duration::from_secs(2));
        calls.load(SeqCst)
    };
    let usual = calls_in_2_seconds();
    SECONDS_AHEAD.store(-10, SeqCst);
    let back = calls_in_2_seconds();
    SECONDS_AHEAD.store(20, SeqCst);
    // The thread sleeps until the time for which it last looked at the clock.
    thread::sleep(Duration::from_secs(9));
    let counted = calls.load(SeqCst);
    println!("timer 0.2.0, every 100 ms. Calls in 2 s: {usual}; after the clock was set back by 10 s: {back}");
    println!("after it was set 20 s ahead of the right time, {counted} calls in 11 s");
    let is_as_described = usual >= 10 && back <= 1 && counted > 200;
    std::process::exit(if is_as_described { 0 } else { 1 });
}
END
cargo run --quiet --manifest-path "$dir/Cargo.toml"
