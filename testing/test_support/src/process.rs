//! The processes that a test starts.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::{env, thread};

/// A child process that is killed without warning when this is dropped, so that it does not outlive
/// a test that fails.
#[derive(Debug)]
pub struct Process {
    child: Child,
    last_signal: Option<&'static str>,
}

impl Process {
    /// Starts a command.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Process {
        match command.spawn() {
            Ok(child) => Process { child, last_signal: None },
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    /// Ends it with this signal rather than with a kill, so that it can remove its files.
    #[must_use]
    pub fn ending_with(mut self, signal: &'static str) -> Process {
        self.last_signal = Some(signal);
        self
    }

    /// Sends a signal, which is written as for `kill`, such as `"-TERM"`.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn signal(&self, signal: &str) {
        assert!(self.try_signal(signal), "cannot send {signal}");
    }

    fn try_signal(&self, signal: &str) -> bool {
        let status = Command::new("kill").args([signal, &self.id().to_string()]).status();
        status.is_ok_and(|status| status.success())
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.last_signal.is_some_and(|signal| self.try_signal(signal)) {
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
    }
}

/// The path of a program from a package's `examples/`. Cargo only builds those if a command runs all
/// of the package's tests, or has `--examples`.
///
/// # Panics
/// If it has not been built.
pub fn example(name: &str) -> PathBuf {
    let test = env::current_exe().unwrap();
    let dir = test.parent().unwrap().with_file_name("examples");
    let path = dir.join(name).with_extension(env::consts::EXE_EXTENSION);
    assert!(path.exists(), "build the example `{name}` first, with `cargo build --examples`");
    path
}

/// Whether the calling test has its process to itself. If not, this runs the test again in a new
/// process, and the caller should return.
///
/// `launcher` is a command such as `unshare --net`, or empty. It starts a shell, which runs `script`
/// and then the test.
///
/// # Panics
/// If the test fails in the new process.
#[track_caller]
pub fn is_alone(launcher: &[&str], script: &str) -> bool {
    const ALONE: &str = "LITTLE_RAFT_TEST_IS_ALONE";
    if env::var_os(ALONE).is_some() {
        return true;
    }
    let mut child = Command::new("env");
    child.args(launcher).args(["sh", "-ec", &format!("{script}\nexec \"$0\" \"$@\"")]);
    child.arg(env::current_exe().unwrap()).args(["--exact", thread::current().name().unwrap()]);
    let output = child.env(ALONE, "").output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains(" 1 passed"), "{text}");
    false
}
