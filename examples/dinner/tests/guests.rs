//! The program, with all guests in one process, and with a process for each.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use test_support::{Process, free_address};

fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_dinner"))
}

#[test]
fn guests_in_one_process_agree() {
    let output = program().args(["--guests", "4", "--options", "soup,cake"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (wishes, choices): (Vec<&str>, Vec<&str>) =
        text.lines().partition(|line| line.contains("would like"));
    assert!(wishes[3].ends_with("guest 4 would like cake"), "{text}");
    let (_, choice) = choices[0].split_once("guest 1 ").unwrap();
    assert_eq!(choice.matches("soup").count() + choice.matches("cake").count(), 5, "{text}");
    for number in 1..=4 {
        assert_eq!(choices[number - 1], format!("guest {number} {choice}"));
    }
}

struct Guest {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Guest {
    fn start(addresses: &[String], own: usize, directory: &Path, bootstraps: bool) -> Guest {
        let mut command = program();
        command.args(["--listen", &addresses[own], "--peers", &addresses.join(",")]);
        command.args(bootstraps.then_some("--bootstrap"));
        command.arg("--directory").arg(directory.join(own.to_string()));
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut guest = Guest { process, lines };
        assert_eq!(guest.hear(), format!("seated at {}; Ctrl-C to leave", addresses[own]));
        guest
    }

    fn say(&mut self, text: &str) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{text}").unwrap();
    }

    fn hear(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

#[test]
fn a_guest_that_was_killed_or_wiped_comes_back_and_hears_everything() {
    let addresses = [free_address(), free_address(), free_address()];
    let directory = tempfile::tempdir().unwrap();
    let mut guests = [0, 1, 2].map(|own| Guest::start(&addresses, own, directory.path(), own == 0));
    let mut said = Vec::new();
    for killed in 0..3 {
        let speaker = (killed + 1) % 3;
        let other = (killed + 2) % 3;
        guests[speaker].say("all are here");
        said.push(format!("{}. {}: all are here", said.len() + 1, addresses[speaker]));
        for guest in &mut guests {
            assert_eq!(guest.hear(), said[said.len() - 1]);
        }
        guests[killed].kill();
        guests[speaker].say("one is gone");
        said.push(format!("{}. {}: one is gone", said.len() + 1, addresses[speaker]));
        for guest in [speaker, other] {
            assert_eq!(guests[guest].hear(), said[said.len() - 1]);
        }
        // Only the last one is wiped, because we cannot see when it has its vote back.
        if killed == 2 {
            std::fs::remove_dir_all(directory.path().join("2")).unwrap();
        }
        guests[killed] = Guest::start(&addresses, killed, directory.path(), false);
        for line in &said {
            assert_eq!(guests[killed].hear(), *line);
        }
    }
}
