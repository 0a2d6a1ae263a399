//! Runs a program so that it cannot outlive the lock that protects it.
//!
//! It is not enough for `kv lock` to kill the program when it loses the lock, because `kv lock`
//! itself may be killed or frozen. The lease would then expire, and the next holder would start
//! while our program was still running. So a second process watches the clock:
//!
//! ```text
//! kv lock ──deadlines──► kv guard ──► kv exec, which becomes the program ──► its children
//! ```
//!
//! After each renewal, `kv lock` tells the guard over a socket how long the lock is certain to be
//! held. When that time gets close, or the socket closes, the guard sends SIGTERM to the program
//! and all its descendants, and SIGKILL after a grace period. If the guard is the one that gets
//! killed, the kernel kills the program (`kv exec` arranges that), and `kv lock` kills what is
//! left.
//!
//! Finding descendants and dying with the parent only work on Linux. Nothing helps if both
//! `kv lock` and the guard are frozen, which is why the program also gets a fencing token.

use crate::cli::failure::{Failure, Kind};
use clap::Args;
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, setsid, wait};
use rustix::time::{ClockId, clock_gettime};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command as StdCommand, ExitCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::process::{Child, Command};

/// How often the guard checks the clock and the program. This must be small compared with the 150
/// ms that the shortest lease has left after SIGKILL.
const POLL: Duration = Duration::from_millis(10);
/// Our exit code if the program was killed by a signal. It is the code for "other failure".
const KILLED: u8 = 5;

#[derive(Args)]
pub(crate) struct Guard {
    socket: PathBuf,
    /// Milliseconds between SIGTERM and SIGKILL
    grace: u64,
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Args)]
pub(crate) struct Exec {
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// `kv lock`'s handle on a guard and its program.
pub(super) struct Guarded {
    guard: Child,
    /// This is non-blocking, so that a frozen guard cannot hold us up.
    socket: UnixStream,
    grace: Duration,
    /// The time for SIGKILL that we last sent to the guard.
    kill_time: Duration,
}

/// Reads a clock that all processes on this machine share. On Linux it keeps counting during a
/// suspend, as the lease does.
pub(super) fn machine_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

impl Guarded {
    /// Starts the guard, which waits for its first deadline before it starts the program.
    pub(super) async fn start(
        command: &[String], environment: [(&str, String); 2], grace: Duration,
    ) -> io::Result<Guarded> {
        adopt_orphans()?;
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("guard");
        let listener = UnixListener::bind(&path)?;
        let mut guard = Command::new(own_program()?)
            .arg("guard")
            .arg(&path)
            .arg(grace.as_millis().to_string())
            .arg("--")
            .args(command)
            .envs(environment)
            .spawn()?;
        let (socket, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            status = guard.wait() => {
                return Err(io::Error::other(format!("its guard process exited: {}", status?)));
            }
        };
        Ok(Guarded { guard, socket: socket.into_std()?, grace, kill_time: Duration::ZERO })
    }

    /// Schedules SIGTERM for `deadline`, a [`machine_time`], and SIGKILL one grace period later.
    pub(super) fn set_deadline(&mut self, deadline: Duration) {
        self.send_kill_time(deadline + self.grace);
    }

    /// Tells the guard to send SIGKILL right away.
    pub(super) fn kill(&mut self) {
        self.send_kill_time(Duration::ZERO);
    }

    fn send_kill_time(&mut self, time: Duration) {
        self.kill_time = time;
        let sent = self.socket.write_all(&(time.as_millis() as u64).to_le_bytes());
        // If the socket is full, the guard is frozen and protects nothing, so we kill it and the
        // program with it. After any other error it is already gone, which `wait` reports.
        if sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            let _ = self.guard.start_kill();
        }
    }

    /// Waits until the program and all its descendants have exited. Returns its exit code.
    pub(super) async fn wait(&mut self) -> io::Result<ExitCode> {
        // If the guard is still there ten polls after the kill time, it must be frozen, and we take
        // over.
        let left = self.kill_time.saturating_sub(machine_time()) + 10 * POLL;
        if tokio::time::timeout(left, self.guard.wait()).await.is_err() {
            self.guard.start_kill()?;
        }
        let status = self.guard.wait().await?;
        // A guard that exits normally leaves nothing behind. If it was killed, we have inherited
        // the program's descendants, and have to kill them ourselves.
        while status.code().is_none() && signal_descendants(None, Signal::KILL) {
            reap(None);
            std::thread::sleep(POLL);
        }
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Ok(ExitCode::from(code.unwrap_or(KILLED)))
    }
}

/// The hidden command `kv guard`, which runs the program and enforces the deadlines.
pub(crate) fn guard(guard: Guard) -> Result<ExitCode, Failure> {
    adopt_orphans()?;
    // systemd signals all processes of a service at once. The guard has to survive that, or the
    // program would die with it and lose its grace period. Under `nohup` we leave SIGHUP ignored, so
    // that the program inherits that.
    let hangup = (!super::serve::ignores_hangup()).then_some(SIGHUP);
    for signal in [SIGTERM, SIGINT].into_iter().chain(hangup) {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let grace = Duration::from_millis(guard.grace);
    let mut socket = UnixStream::connect(&guard.socket)?;
    let mut kill_time = read_time(&mut socket)?;
    if kill_time <= machine_time() + grace {
        let message = "the lock was lost before the program could be started";
        return Err(Failure::new(Kind::Unavailable, "lock_lost", message));
    }
    socket.set_read_timeout(Some(POLL))?;
    let mut command = StdCommand::new(own_program()?);
    command.args(["exec", &std::process::id().to_string(), "--"]).args(&guard.command);
    // We do not keep the `Child`, because `reap` waits for it.
    let mut program = Some(Pid::from_child(&command.spawn()?));
    // Leave the terminal's process group, so that a signal for the whole job, such as Ctrl-Z,
    // reaches the program but not the guard. We leave its session too. Otherwise the program's exit could
    // orphan that group, and the kernel would send SIGHUP to unrelated processes in it.
    setsid().map_err(io::Error::from)?;
    let mut exit_code = KILLED;
    let mut has_sent_sigterm = false;
    // Everything follows from `kill_time`: we send SIGTERM one grace period before it, and SIGKILL
    // from then on. To start a shutdown, we move it to one grace period from now.
    loop {
        match read_time(&mut socket) {
            // Once the program is shutting down, a late renewal cannot save it.
            Ok(next) if has_sent_sigterm => kill_time = kill_time.min(next),
            Ok(next) => kill_time = next,
            // Nothing has arrived within `POLL`.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // `kv lock` is gone. A closed socket does not block, so we have to sleep ourselves.
            Err(_) => {
                kill_time = kill_time.min(machine_time() + grace);
                std::thread::sleep(POLL);
            }
        }
        let Reaped { program_code, has_children } = reap(program);
        if let Some(code) = program_code {
            // A program may handle our SIGTERM and exit with 0, although it has not done its job.
            exit_code = if has_sent_sigterm { Kind::Unavailable as u8 } else { code };
            program = None;
            // The program has exited, and whatever it left running must not outlive the lock.
            kill_time = kill_time.min(machine_time() + grace);
        }
        if !has_children {
            return Ok(ExitCode::from(exit_code));
        }
        if machine_time() >= kill_time {
            signal_descendants(program, Signal::KILL);
        } else if machine_time() + grace >= kill_time && !has_sent_sigterm {
            has_sent_sigterm = true;
            signal_descendants(program, Signal::TERM);
        }
    }
}

/// The hidden command `kv exec`. It asks the kernel to kill it when its parent dies, and then
/// replaces itself with the program. Doing that between `fork` and `exec` would need `unsafe`.
pub(crate) fn exec(exec: Exec) -> Failure {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        return io::Error::from(error).into();
    }
    if getppid() != Pid::from_raw(exec.parent) {
        return Failure::other("the program's guard process is gone");
    }
    let Some((program, arguments)) = exec.command.split_first() else {
        return Failure::usage("there is no program to run");
    };
    let error = StdCommand::new(program).args(arguments).exec();
    Failure::usage(format!("cannot start {program}: {error}"))
}

/// The path of our own executable. On Linux, it works even after an upgrade has replaced the file.
fn own_program() -> io::Result<PathBuf> {
    let link = PathBuf::from("/proc/self/exe");
    if link.is_symlink() { Ok(link) } else { std::env::current_exe() }
}

fn read_time(socket: &mut UnixStream) -> io::Result<Duration> {
    let mut milliseconds = [0; 8];
    socket.read_exact(&mut milliseconds)?;
    Ok(Duration::from_millis(u64::from_le_bytes(milliseconds)))
}

/// Makes orphaned descendants our children instead of init's, so that we can still find them.
fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

struct Reaped {
    /// The program's exit code, if it was one of the children that exited.
    program_code: Option<u8>,
    has_children: bool,
}

/// Reaps all children that have exited, without blocking.
fn reap(program: Option<Pid>) -> Reaped {
    let mut program_code = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((child, status))) if Some(child) == program => {
                let code = status.exit_status().and_then(|code| u8::try_from(code).ok());
                program_code = Some(code.unwrap_or(KILLED));
            }
            Ok(Some(_)) => {}
            Ok(None) => return Reaped { program_code, has_children: true },
            Err(_) => return Reaped { program_code, has_children: false },
        }
    }
}

struct Process {
    id: Pid,
    parent: Pid,
}

/// Lists all processes on this machine, or none if there is no `/proc`.
fn processes() -> Vec<Process> {
    let read = |entry: std::fs::DirEntry| {
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The command name is in parentheses and may contain anything. After it come the state and
        // the parent's ID.
        let (_, fields) = stat.rsplit_once(") ")?;
        let parent = Pid::from_raw(fields.split(' ').nth(1)?.parse().ok()?)?;
        Some(Process { id, parent })
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

/// Sends `signal` to the program and to all our descendants. Returns whether any process got it.
fn signal_descendants(program: Option<Pid>, signal: Signal) -> bool {
    let processes = processes();
    let mut family: Vec<Pid> = [getpid()].into_iter().chain(program).collect();
    let mut next = 0;
    while let Some(&parent) = family.get(next) {
        for process in processes.iter().filter(|process| process.parent == parent) {
            if !family.contains(&process.id) {
                family.push(process.id);
            }
        }
        next += 1;
    }
    let mut has_sent = false;
    for descendant in family.into_iter().skip(1) {
        has_sent |= kill_process(descendant, signal).is_ok();
    }
    has_sent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_guard_that_does_not_read_its_deadlines_is_killed() {
        let (socket, _unread) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let guard = Command::new("sleep").arg("60").spawn().unwrap();
        let mut guarded = Guarded { guard, socket, grace: POLL, kill_time: Duration::ZERO };
        for _ in 0..100_000 {
            guarded.set_deadline(machine_time());
        }
        assert_eq!(guarded.guard.wait().await.unwrap().code(), None);
    }
}
