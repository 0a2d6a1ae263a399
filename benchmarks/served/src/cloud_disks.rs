//! Independent callers on slow disks. Callers that move in step would all end up in one batch, and
//! so hide how long a call waits for the fsync that is in progress.

use crate::load::{Result, Run, retry};
use crate::process::Process;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

pub const FSYNC_MILLISECONDS: u32 = 10;
/// Each caller pauses for a random time before each call. Together they make about 200 a second.
pub const CALLERS: usize = 32;
pub const MAX_PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub struct Callers {
    pub find_leader: fn() -> Result<usize>,
    /// Lets the callers `"write"` or `"read"` at the server with this index.
    pub run: fn(usize, &str, Duration) -> Result<Run>,
}

/// The leader and one follower each get writes and reads, all at the same time.
pub fn measure(
    servers: &mut [Process], callers: Callers, dir: &Path, duration: Duration,
    add: &mut dyn FnMut(&str, Run),
) -> Result<()> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/slow_fsync.c");
    let launcher = dir.join("slow_fsync");
    if !Command::new("cc").args(["-pthread", "-o"]).arg(&launcher).arg(source).status()?.success() {
        return Err("cannot compile slow_fsync.c".into());
    }
    for server in servers.iter_mut() {
        let mut command = Command::new(&launcher);
        command.arg(FSYNC_MILLISECONDS.to_string());
        server.restart_under(command)?;
    }
    retry(|| (callers.run)(0, "write", Duration::from_secs(2)))?;
    let leader = retry(callers.find_leader)?;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for operation in ["read", "write"] {
            for (role, server) in [("the leader", leader), ("a follower", (leader + 1) % 3)] {
                let thread = scope.spawn(move || (callers.run)(server, operation, duration));
                threads.push((format!("{operation} at {role}"), thread));
            }
        }
        for (name, thread) in threads {
            add(&name, thread.join().map_err(|_| "a thread has panicked")??);
        }
        Ok(())
    })
}
