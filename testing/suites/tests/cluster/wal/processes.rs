//! Tests with other processes: a second one in the same directory, one on a full disk, and one that
//! gets killed.

use super::changes::{entry, next_update, next_vote, persisted_after};
use super::files::{create, identity, load, new_dir, open};
use little_raft::Storage;
use little_raft_cluster::storage::{DiskStorage, append};
use little_raft_simulator::conformance::Write as Transition;
use std::fs;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use test_support::Process;

const DIR: &str = "LITTLE_RAFT_WAL_DIR";

/// Runs one of this file's tests in a separate process, through the command `launcher` if that is
/// not empty.
fn start(launcher: &[&str], test: &str, dir: &Path) -> Process {
    let program = std::env::current_exe().expect("this program");
    let mut words: Vec<String> = launcher.iter().map(|word| (*word).to_owned()).collect();
    words.push(program.to_string_lossy().into_owned());
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).arg("--exact").arg(format!("wal::processes::{test}"));
    command.args(["--ignored", "--nocapture"]).env(DIR, dir);
    Process::spawn(command.stdout(Stdio::piped()))
}

fn output(mut child: Process) -> String {
    read_to_string(child.stdout.take().expect("piped")).expect("text")
}

/// In a process that `start` has launched, the directory that it should use.
fn given_dir() -> PathBuf {
    std::env::var(DIR).expect("only another test runs this one").into()
}

#[test]
#[ignore = "runs in a process of its own"]
fn open_the_same_dir() {
    match DiskStorage::<Transition>::open(given_dir(), identity()) {
        Ok(_) => println!("opened"),
        Err(error) => println!("refused: {error}"),
    }
}

#[test]
fn a_dir_is_used_by_one_process_at_a_time() {
    let dir = new_dir();
    let storage = open(dir.path());
    let text = output(start(&[], "open_the_same_dir", dir.path()));
    let expected = format!("refused: {} is in use by another replica", dir.path().display());
    assert!(text.contains(&expected), "{text}");
    let error = DiskStorage::<Transition>::read(dir.path()).expect_err("the directory is in use");
    assert!(error.to_string().contains("can only be read once"), "{error}");
    drop(storage);
    let text = output(start(&[], "open_the_same_dir", dir.path()));
    assert!(text.contains("opened"), "{text}");
}

#[test]
#[ignore = "runs in a process of its own"]
fn fill_the_disk() {
    let disk = given_dir();
    let dir = disk.join("log");
    create(&dir).expect("created");
    let reserve = disk.join("reserve");
    fs::write(&reserve, vec![1; 100_000]).expect("written");
    let mut persisted = None;
    let mut storage = open(&dir);
    storage.load().expect("loaded");
    let error = loop {
        let mut update = next_vote(&persisted);
        update.entries.push(entry(update.term, 1_000));
        match storage.persist(update.clone()) {
            Ok(()) => append(&mut persisted, update),
            Err(error) => break error,
        }
    };
    println!("{error}");
    assert!(error.to_string().contains("free some space"));
    drop(storage);
    assert!(load(&dir).expect("loaded while the disk is full") == persisted);
    fs::remove_file(reserve).expect("removed");
    let mut storage = open(&dir);
    storage.load().expect("loaded");
    let update = next_vote(&persisted);
    append(&mut persisted, update.clone());
    storage.persist(update).expect("there is space again");
    drop(storage);
    assert!(load(&dir).expect("loaded") == persisted);
    println!("nothing was lost");
}

#[test]
#[cfg(target_os = "linux")]
fn a_full_disk_loses_nothing() {
    let dir = new_dir();
    let mount = format!("mount -t tmpfs -o size=400k none ${DIR} && exec \"$0\" \"$@\"");
    let launcher = ["unshare", "--map-root-user", "--mount", "sh", "-c", &mount];
    let can_mount = Command::new("unshare").args(["--map-root-user", "--mount", "true"]).status();
    if !can_mount.is_ok_and(|status| status.success()) {
        return test_support::skip("this user cannot mount a small disk");
    }
    let text = output(start(&launcher, "fill_the_disk", dir.path()));
    assert!(text.contains("nothing was lost"), "{text}");
}

#[test]
#[ignore = "runs in a process of its own"]
fn persist_until_killed() {
    let mut storage = open(&given_dir());
    let mut persisted = storage.load().expect("loaded");
    loop {
        let update = next_update(&persisted);
        append(&mut persisted, update.clone());
        let term = update.term;
        storage.persist(update).expect("persisted");
        writeln!(std::io::stdout(), "\npersisted {term}").expect("the other process reads");
    }
}

#[test]
fn a_killed_process_loses_nothing_that_it_acknowledged() {
    let dir = new_dir();
    for kill in 0..40 {
        let mut child = start(&[], "persist_until_killed", dir.path());
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut acknowledged = 0;
        let mut count = 0;
        for line in lines.map_while(Result::ok) {
            if let Some(term) = line.strip_prefix("persisted ") {
                acknowledged = term.parse().expect("a number");
                count += 1;
            }
            // The process keeps running until the kill arrives, so we also read what it has
            // acknowledged in the meantime.
            if count == 1 + kill * 7 % 50 {
                child.kill().expect("killed");
            }
        }
        child.wait().expect("ended");
        let loaded = load(dir.path()).expect("a killed process is no corruption");
        let found = loaded.as_ref().map_or(0, |persisted| persisted.term);
        assert!(count > 0 && found >= acknowledged, "{found} writes of {acknowledged}");
        assert!(found <= acknowledged + 1, "{found} writes, but {acknowledged} were acknowledged");
        assert_eq!(loaded, persisted_after(found));
    }
}
