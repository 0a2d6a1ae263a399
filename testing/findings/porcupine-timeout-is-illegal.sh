#!/usr/bin/env bash
# porcupine-rs 0.3.0: when the search runs out of time, `check_operations_info_timeout` says that
# the history is not linearizable. `check_operations_timeout` says `Unknown`, as both should.
#
# The timeout cancels the search, which then returns the same `false` as one that has failed. Only
# the `_info` variant waits for that result, and it takes it for a verdict. Get the verdict from the
# plain variant, and only ask for the details afterwards. Output seen:
#
#   without a limit  Ok
#   plain            Unknown
#   with info        Illegal
#
# Needs Rust. It exits with 1 if the library behaves differently.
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
porcupine-rs = "=0.3.0"
END
cat > "$dir/src/main.rs" <<'END'
use porcupine_rs::{
    CheckResult, Model, Operation, check_operations_info, check_operations_info_timeout,
    check_operations_timeout,
};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

/// Allows everything, but takes its time.
#[derive(Clone, Debug)]
struct Slow;

impl Model for Slow {
    type State = ();
    type Op = ();
    type Metadata = ();

    fn init() {}

    fn step(_: &(), _: &()) -> (bool, ()) {
        thread::sleep(Duration::from_millis(100));
        (true, ())
    }
}

fn main() -> ExitCode {
    let call = |number: i64| Operation::<Slow> {
        client_id: None,
        call_time: 2 * number,
        return_time: 2 * number + 1,
        op: (),
        metadata: None,
    };
    let history: Vec<_> = (0..20).map(call).collect();
    let limit = Duration::from_millis(50);
    let (unlimited, _) = check_operations_info(&history);
    let plain = check_operations_timeout(&history, limit);
    let (with_info, _) = check_operations_info_timeout(&history, limit);
    println!("without a limit  {unlimited:?}");
    println!("plain            {plain:?}");
    println!("with info        {with_info:?}");
    let seen = [CheckResult::Ok, CheckResult::Unknown, CheckResult::Illegal];
    if [unlimited, plain, with_info] == seen { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
END
cargo run --quiet --manifest-path "$dir/Cargo.toml"
