//! Checks that the commands in README.md print what it says, and that the sample configuration
//! in docs/deployment.md shows the real defaults.
//!
//! In the expected output, `…` matches any text within a line, or any number of lines if it stands
//! alone.

use kv::config::{Config, Limits};
use regex::{Captures, Regex};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use test_support::{Process, dir_in_memory, insist};

const README: &str = include_str!("../../README.md");
const DEPLOYMENT: &str = include_str!("../../docs/deployment.md");
const PROGRAM: &str = env!("CARGO_BIN_EXE_kv");

/// The README's commands, each with its expected output.
fn commands() -> Vec<(String, String)> {
    let mut commands: Vec<(String, String)> = Vec::new();
    for block in README.split("```console\n").skip(1) {
        let (session, _) = block.split_once("\n```").unwrap();
        for line in session.lines() {
            match (line.strip_prefix("$ "), commands.last_mut()) {
                (Some(command), _) => commands.push((command.to_string(), String::new())),
                (None, Some((_, output))) => *output += &format!("{line}\n"),
                (None, None) => panic!("output before any command: {line}"),
            }
        }
    }
    commands
}

fn matches(shown: &str, printed: &str) -> bool {
    let mut pattern = String::new();
    for line in shown.lines() {
        match line {
            "…" => pattern += "(?:.*\n)*?",
            text => {
                let parts: Vec<_> = text.split('…').map(regex::escape).collect();
                pattern += &(parts.join(".*") + "\n");
            }
        }
    }
    let printed =
        printed.trim_end().to_string() + if printed.trim().is_empty() { "" } else { "\n" };
    Regex::new(&format!("^{pattern}$")).unwrap().is_match(&printed)
}

#[track_caller]
fn compare(command: &str, shown: &str, printed: &str) {
    assert!(matches(shown, printed), "$ {command}\n{printed}instead of\n{shown}");
}

#[test]
fn the_commands_print_what_the_readme_shows() {
    let mut commands = commands().into_iter();
    let data = dir_in_memory();
    let mut demo = Command::new(PROGRAM);
    demo.arg("demo").env("TMPDIR", data.path()).stdout(Stdio::piped());
    let mut demo = Process::spawn(&mut demo).ending_with("-INT");
    let mut output = BufReader::new(demo.stdout.take().unwrap());
    let mut banner = String::new();
    while !banner.contains("Press Ctrl-C to stop") {
        assert_ne!(output.read_line(&mut banner).unwrap(), 0, "{banner}");
    }
    // If the usual ports are taken, the demo picks others and prints them.
    let address = Regex::new(r"127\.0\.0\.1:\d+").unwrap();
    let usual = ["127.0.0.1:2379", "127.0.0.1:2380", "127.0.0.1:2381"].map(str::to_string);
    let export = banner.lines().find(|line| line.contains("KV_NODES="));
    let actual: Vec<String> = match export {
        Some(line) => address.find_iter(line).map(|found| found.as_str().to_string()).collect(),
        None => usual.to_vec(),
    };
    let replace = |text: &str, from: &[String], to: &[String]| {
        let other = |found: &Captures| match from.iter().position(|address| *address == found[0]) {
            Some(index) => to[index].clone(),
            None => found[0].to_string(),
        };
        address.replace_all(text, other).into_owned()
    };
    let (first, shown) = commands.next().unwrap();
    assert_eq!(first, "cargo run --release -p kv -- demo");
    compare(&first, &shown, &replace(&banner, &actual, &usual));

    let dir = Path::new(PROGRAM).parent().unwrap().display();
    let path = format!("{dir}:{}", std::env::var("PATH").unwrap());
    let has_etcdctl = Command::new("etcdctl").arg("version").output().is_ok();
    if !has_etcdctl {
        test_support::skip("etcdctl is missing, so its commands are not compared");
    }
    for (command, shown) in commands {
        if command.starts_with("alias") {
            continue;
        }
        let mut typed = replace(&command, &usual, &actual);
        let is_replaced = !has_etcdctl && typed.starts_with("etcdctl");
        if is_replaced {
            // Later commands need the key that it writes.
            typed = typed.replace("etcdctl", "kv");
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {typed}")]).env("PATH", &path);
        shell.env("KV_NODES", actual.join(",")).env("ETCDCTL_ENDPOINTS", &actual[0]);
        let printed =
            |output: &Output| replace(str::from_utf8(&output.stdout).unwrap(), &actual, &usual);
        let output = insist(|| {
            let output = shell.output().unwrap();
            // If a busy machine has held up a node, the status warns of that for a few seconds.
            let is_final = command != "kv status" || matches(&shown, &printed(&output));
            if is_final { Ok(output) } else { Err(output) }
        });
        if output.status.code() == Some(127) {
            return test_support::skip(&format!("{command:?} needs a program that is missing"));
        }
        if !is_replaced {
            compare(&command, &shown, &printed(&output));
        }
    }
}

#[test]
fn the_configuration_has_the_defaults() {
    let (_, block) = DEPLOYMENT.split_once("## Configuration").unwrap();
    let (_, block) = block.split_once("```yaml\n").unwrap();
    let config = Config::parse(block.split_once("```").unwrap().0).unwrap();
    assert_eq!(config.limits, Limits::default());
    assert_eq!(config, Config::new("shop", config.nodes.clone(), Path::new("data")));
}
