//! Helpers that the tests of several packages share.

mod fixtures;
mod process;
mod tutorial;
mod waiting;

pub use fixtures::{fixtures, fixtures_by_release};
pub use process::{Process, example, is_alone};
pub use tutorial::{code_blocks, follow};
pub use waiting::{DEADLINE, SetOnDrop, insist, wait_for, wait_until, wait_until_eq};

use std::io::{self, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::{env, fs, thread};
use tempfile::{NamedTempFile, TempDir};

/// A loopback address that nothing listens on. Each call returns a different one.
///
/// The port is below the ephemeral range, so it is still free when a stopped node restarts.
pub fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Processes that run at the same time should not choose the same ports.
    let first = (std::process::id() % 200) as u16 * 90;
    loop {
        let port = 10_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        let address = format!("127.0.0.1:{port}");
        // We probe by connecting rather than by listening. If another thread spawned a process
        // right now, the child would briefly inherit our listener and keep the port in use.
        if TcpStream::connect(&address).is_err() {
            return address;
        }
    }
}

/// The bytes that are free on the file system of `dir`, or 0 if we cannot tell.
pub fn free_bytes(dir: &Path) -> u64 {
    little_raft_system::files().space(dir).map_or(0, |space| space.free)
}

/// A temporary directory whose fsyncs take no time, if the system has room for one in memory.
///
/// On a disk, an fsync can take seconds while other tests write. A cluster then loses its leader,
/// and rightly lets calls fail and leases expire.
pub fn dir_in_memory() -> TempDir {
    // The tests of kv need about 300 MB together, and a container may only have 64 MB.
    const NEEDED_BYTES: u64 = 1 << 30;
    let memory = Path::new("/dev/shm");
    let parent = if free_bytes(memory) >= NEEDED_BYTES { memory.into() } else { env::temp_dir() };
    TempDir::new_in(parent).unwrap()
}

/// Lets systemd-tmpfiles clean the parent of `dir`, and checks that it skips `dir`. Version 252 does
/// that if somebody holds a `flock` on the directory.
///
/// # Panics
/// If it deletes a file in `dir`, or keeps one beside it.
#[track_caller]
pub fn assert_tmpfiles_skips(dir: &Path) {
    let inside = dir.join("unused");
    let beside = dir.with_file_name("unused");
    fs::write(&inside, "").unwrap();
    fs::write(&beside, "").unwrap();
    let rule = NamedTempFile::new().unwrap();
    fs::write(&rule, format!("d {} - - - 0", dir.parent().unwrap().display())).unwrap();
    if Command::new("systemd-tmpfiles").arg("--clean").arg(rule.path()).status().is_err() {
        return skip("systemd-tmpfiles is missing");
    }
    assert!(inside.exists() && !beside.exists());
}

/// Call this before a test returns early because a tool is missing on this machine.
///
/// # Panics
/// With `CI=true`, because there a test that did not run must not count as passed.
#[track_caller]
pub fn skip(reason: &str) {
    let is_ci = env::var("CI").is_ok_and(|value| value == "true");
    assert!(!is_ci, "this test cannot run, because {reason}");
    // Unlike `eprintln`, this gets past the test harness, which hides the output of passed tests.
    let test = thread::current();
    let _ = writeln!(io::stderr(), "SKIPPED {}: {reason}", test.name().unwrap_or("a test"));
}
