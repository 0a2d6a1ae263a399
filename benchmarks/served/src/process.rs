//! The processes of the servers.

use crate::load::{Result, retry};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf, absolute};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, fs};

/// A process that is killed when it is dropped.
pub struct Process {
    child: Child,
    command: Command,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Process {
    pub fn spawn(mut command: Command) -> Result<Process> {
        match command.spawn() {
            Ok(child) => Ok(Process { child, command }),
            Err(error) => {
                Err(format!("cannot start {}: {error}", command.get_program().display()).into())
            }
        }
    }

    /// Kills the process if it is still running, and starts it again with the same arguments.
    pub fn restart(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Restarts the process through a launcher, which gets its command line as further arguments.
    pub fn restart_under(&mut self, mut launcher: Command) -> Result<()> {
        launcher.arg(self.command.get_program()).args(self.command.get_args());
        launcher.stdout(Stdio::null()).stderr(Stdio::null());
        self.command = launcher;
        self.restart()
    }

    /// Sends SIGKILL, and does not wait for the process to end.
    pub fn kill(&mut self) -> Result<()> {
        Ok(self.child.kill()?)
    }

    /// Sends a signal, and waits for the process to end.
    pub fn stop(&mut self, signal: &str) -> Result<ExitStatus> {
        self.signal(signal)?;
        retry(|| Ok(self.child.try_wait()?.ok_or(format!("SIG{signal} did not end a server"))?))
    }

    pub fn signal(&self, name: &str) -> Result<()> {
        let script = format!("kill -s {name} {}", self.child.id());
        if !Command::new("sh").args(["-c", &script]).status()?.success() {
            return Err(format!("`{script}` has failed").into());
        }
        Ok(())
    }

    /// User and system time of all threads.
    pub fn cpu_time(&self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        cpu_time_in(&stat)
    }

    /// User and system time of the live threads, summed by thread name.
    pub fn cpu_time_by_thread(&self) -> Result<BTreeMap<String, Duration>> {
        let mut times = BTreeMap::new();
        for thread in fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            let read = |file| fs::read_to_string(thread.as_ref().ok()?.path().join(file)).ok();
            // The thread may have exited since we listed it.
            let (Some(name), Some(stat)) = (read("comm"), read("stat")) else { continue };
            *times.entry(name.trim().to_string()).or_default() += cpu_time_in(&stat)?;
        }
        Ok(times)
    }

    /// The number in a field of `/proc/PID/status`.
    pub fn status_field(&self, field: &str) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let line = line.ok_or(format!("/proc has no {field} for a process"))?;
        Ok(line.trim_end_matches("kB").trim().parse()?)
    }

    /// A field of `/proc/PID/status` that is in kB.
    pub fn megabytes(&self, field: &str) -> Result<f64> {
        Ok(self.status_field(field)? * 1024.0 / 1e6)
    }

    /// Makes `VmHWM` start over from the memory that the process has now.
    pub fn reset_peak_memory(&self) -> Result<()> {
        Ok(fs::write(format!("/proc/{}/clear_refs", self.child.id()), "5")?)
    }
}

/// Adds up `utime` and `stime` in the contents of a `stat` file, which counts in ticks of 10 ms.
fn cpu_time_in(stat: &str) -> Result<Duration> {
    let (_, fields) = stat.rsplit_once(')').ok_or("/proc has no name for a process")?;
    let mut ticks = 0;
    for field in fields.split_whitespace().skip(11).take(2) {
        ticks += field.parse::<u64>()?;
    }
    Ok(Duration::from_millis(10 * ticks))
}

/// Builds a package of a workspace with the profile `release`, and returns the path of its program.
/// To measure another build instead, name it in a variable such as `KV_PROGRAM`.
pub fn build(workspace: &Path, package: &str) -> Result<PathBuf> {
    let variable = format!("{}_PROGRAM", package.to_uppercase().replace('-', "_"));
    if let Some(program) = env::var_os(variable) {
        return Ok(program.into());
    }
    let target = target_of(workspace)?;
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--package", package, "--target-dir"]).arg(&target);
    if !cargo.current_dir(workspace).status()?.success() {
        return Err(format!("cannot build {package}").into());
    }
    program_of(workspace, package)
}

/// Where [`build`] puts it.
pub fn program_of(workspace: &Path, package: &str) -> Result<PathBuf> {
    Ok(target_of(workspace)?.join("release").join(package))
}

fn target_of(workspace: &Path) -> Result<PathBuf> {
    Ok(absolute(env::var_os("CARGO_TARGET_DIR").map_or(workspace.join("target"), PathBuf::from))?)
}
