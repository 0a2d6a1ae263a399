//! Runs a program so that it cannot outlive a lock.
//!
//! `kv lock` starts a guard, which starts the program. Through a socket, the guard is told until
//! when the lock is certainly held. It ends the program, and all that this has started, when that
//! time is near or the socket closes. So `kv lock` may be killed or frozen. If the guard is killed,
//! the system kills the program, and `kv lock` the rest.

use crate::cli::failure::{Failure, Kind};
use clap::Args;
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, setpgid, wait};
use rustix::time::{ClockId, clock_gettime};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io::{self, Read};
use std::os::unix::net::UnixStream as StdStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command as StdCommand, ExitCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};

/// How often the guard looks at the time and at the program.
const POLL: Duration = Duration::from_millis(10);
/// The exit code if the program was ended by a signal.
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

/// A program under a guard, as `kv lock` sees it.
pub(super) struct Guarded {
    guard: Child,
    socket: UnixStream,
    grace: Duration,
    /// What the guard was last told.
    kill_time: Duration,
}

/// The time on a clock that all processes of the machine share. On Linux, it goes on while the
/// machine is suspended.
pub(super) fn machine_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

impl Guarded {
    /// Starts the guard. It starts the program when it has got the first deadline.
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
                return Err(io::Error::other(format!("its guard ended: {}", status?)));
            }
        };
        Ok(Guarded { guard, socket, grace, kill_time: Duration::ZERO })
    }

    /// The program gets SIGTERM at this [`machine_time`], and SIGKILL when the grace is over too.
    pub(super) async fn set_deadline(&mut self, deadline: Duration) {
        self.send_kill_time(deadline + self.grace).await;
    }

    /// The program gets SIGKILL at once.
    pub(super) async fn kill(&mut self) {
        self.send_kill_time(Duration::ZERO).await;
    }

    async fn send_kill_time(&mut self, time: Duration) {
        self.kill_time = time;
        // If this fails, the guard is gone, which `wait` reports.
        let _ = self.socket.write_u64_le(time.as_millis() as u64).await;
    }

    /// Waits until the program and all its descendants have exited. Returns its exit code.
    pub(super) async fn wait(&mut self) -> io::Result<ExitCode> {
        // The guard may be frozen.
        let left = self.kill_time.saturating_sub(machine_time()) + 10 * POLL;
        if tokio::time::timeout(left, self.guard.wait()).await.is_err() {
            self.guard.start_kill()?;
        }
        let status = self.guard.wait().await?;
        // Something is left only if the guard was killed. Other children are not the program's.
        while status.code().is_none() && signal_descendants(None, Signal::KILL) {
            reap(None);
            std::thread::sleep(POLL);
        }
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Ok(ExitCode::from(code.unwrap_or(KILLED)))
    }
}

/// The hidden command `kv guard`.
pub(crate) fn guard(guard: Guard) -> Result<ExitCode, Failure> {
    adopt_orphans()?;
    // If all processes of a service get a signal, the program must still have its grace time.
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let grace = Duration::from_millis(guard.grace);
    let mut socket = StdStream::connect(&guard.socket)?;
    let mut kill_time = read_time(&mut socket)?;
    if kill_time <= machine_time() + grace {
        let message = "the lock was lost before the program could be started";
        return Err(Failure::new(Kind::Unavailable, "lock_lost", message));
    }
    socket.set_read_timeout(Some(POLL))?;
    let mut command = StdCommand::new(own_program()?);
    command.args(["exec", &std::process::id().to_string(), "--"]).args(&guard.command);
    // `reap` waits for it.
    let mut program = Some(Pid::from_child(&command.spawn()?));
    // The program stays in the job of the terminal. A signal for that job must not end the guard.
    setpgid(None, None).map_err(io::Error::from)?;
    let mut exit_code = KILLED;
    let mut is_ending = false;
    loop {
        match read_time(&mut socket) {
            Ok(next) if is_ending => kill_time = kill_time.min(next),
            Ok(next) => kill_time = next,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => {
                kill_time = kill_time.min(machine_time() + grace);
                std::thread::sleep(POLL);
            }
        }
        let Reaped { program_code, has_children } = reap(program);
        if let Some(code) = program_code {
            exit_code = code;
            program = None;
            kill_time = kill_time.min(machine_time() + grace);
        }
        if !has_children {
            return Ok(ExitCode::from(exit_code));
        }
        if machine_time() >= kill_time {
            signal_descendants(program, Signal::KILL);
        } else if machine_time() + grace >= kill_time && !is_ending {
            is_ending = true;
            signal_descendants(program, Signal::TERM);
        }
    }
}

/// The hidden command `kv exec`: becomes a program that is killed when its parent ends.
pub(crate) fn exec(exec: Exec) -> Failure {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        return io::Error::from(error).into();
    }
    if getppid() != Pid::from_raw(exec.parent) {
        return Failure::other("the guard of the program is gone");
    }
    let Some((program, arguments)) = exec.command.split_first() else {
        return Failure::usage("there is no program to run");
    };
    let error = StdCommand::new(program).args(arguments).exec();
    Failure::usage(format!("{program} cannot be started: {error}"))
}

/// On Linux, this works even if the file was replaced by an upgrade.
fn own_program() -> io::Result<PathBuf> {
    let link = PathBuf::from("/proc/self/exe");
    if link.is_symlink() { Ok(link) } else { std::env::current_exe() }
}

fn read_time(socket: &mut StdStream) -> io::Result<Duration> {
    let mut milliseconds = [0; 8];
    socket.read_exact(&mut milliseconds)?;
    Ok(Duration::from_millis(u64::from_le_bytes(milliseconds)))
}

/// Descendants whose parent ends become children of this process, so that it can find them.
fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid()))?;
    Ok(())
}

struct Reaped {
    /// The exit code of the program, if it was among the children that have ended.
    program_code: Option<u8>,
    has_children: bool,
}

/// Collects the children that have ended.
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

/// The processes of the machine. Empty on a system without `/proc`.
fn processes() -> Vec<Process> {
    let read = |entry: std::fs::DirEntry| {
        let id = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The name of the program is in brackets. The state and the parent follow.
        let (_, fields) = stat.rsplit_once(") ")?;
        let parent = Pid::from_raw(fields.split(' ').nth(1)?.parse().ok()?)?;
        Some(Process { id, parent })
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

/// Sends a signal to the program and all descendants of this process. Returns whether any got it.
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
