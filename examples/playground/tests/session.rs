//! Runs the program with commands through a pipe, and reads its answers.

use regex::Regex;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

/// Returns the program's output, and whether all commands succeeded.
fn play(commands: &str) -> (String, bool) {
    let mut program = Command::new(env!("CARGO_BIN_EXE_playground"));
    let mut child = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(commands.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    println!("{text}"); // Shown if the test fails.
    (text, output.status.success())
}

/// Only the times and the leaders' numbers vary from run to run.
#[test]
fn the_session_in_the_readme_is_true() {
    let readme = include_str!("../README.md");
    let (_, rest) = readme.split_once("$ cargo run --release\n").unwrap();
    let (session, _) = rest.split_once("```").unwrap();
    let commands: Vec<&str> = session.lines().filter_map(|line| line.strip_prefix("> ")).collect();
    let (text, succeeded) = play(&commands.join("\n"));
    let different = Regex::new(r"\[.*\]|[0-9]").unwrap();
    assert_eq!(different.replace_all(&text, ""), different.replace_all(session, ""));
    assert!(succeeded);
}

#[test]
fn a_file_is_loaded_and_wrong_commands_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("numbers");
    let lines: Vec<String> =
        (0..5_000).map(|number| format!("{number}\tnumber {number}")).collect();
    fs::write(&file, lines.join("\n")).unwrap();
    let load = format!("load {}", file.display());
    let (text, succeeded) = play(&format!("{load}\nget 777\nstatus\nsett a b\nkill 9\nget 778"));
    for expected in [
        "5000 keys are written, and all nodes agree  [",
        "number 777  [",
        "node 3 holds 5000 keys, checksum ",
        "unrecognized subcommand 'sett'",
        "there is no node 9",
        "number 778  [",
        "all nodes are stopped  [",
    ] {
        assert!(text.contains(expected), "{expected}");
    }
    assert!(!succeeded, "a command that has failed must show in the exit code");
}
