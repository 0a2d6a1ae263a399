//! Runs the counter as three real processes.

use crossbeam_channel::{Receiver, unbounded};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::thread;
use test_support::{DEADLINE, Process, example, free_address, insist};

struct Counter {
    child: Process,
    answers: Receiver<String>,
}

impl Counter {
    fn start(mut command: Command) -> Counter {
        let mut child = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (sender, answers) = unbounded();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Counter { child, answers }
    }
}

/// Asks each process in turn until one adds the amount. Returns the sum, and leaves that one first.
fn add(processes: &mut [Counter], amount: i64) -> i64 {
    insist(|| {
        let Counter { child, answers } = &mut processes[0];
        writeln!(child.stdin.as_mut().unwrap(), "{amount}").unwrap();
        let answer = answers.recv_timeout(DEADLINE).unwrap();
        if let Some(sum) = answer.strip_prefix("the sum is ") {
            return Ok(sum.parse().unwrap());
        }
        processes.rotate_left(1);
        Err(answer)
    })
}

#[test]
fn the_sum_survives_the_death_of_the_leader_and_then_of_all_processes() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = [free_address(), free_address(), free_address()].join(",");
    let command = |argument| {
        let mut command = Command::new(example("tcp"));
        command.arg(argument).env("ADDRESSES", &addresses).current_dir(&dir);
        command
    };
    let start_all = || ["0", "1", "2"].map(command).map(Counter::start);
    assert!(command("init").status().unwrap().success());

    let mut processes = start_all();
    // If the leader changes, we may add it more than once.
    let sum = add(&mut processes, 42);
    assert!(sum > 0 && sum % 42 == 0, "the sum is {sum}");

    let [leader, mut followers @ ..] = processes;
    drop(leader);
    assert_eq!(add(&mut followers, 0), sum);

    drop(followers);
    assert_eq!(add(&mut start_all(), 0), sum);
}
