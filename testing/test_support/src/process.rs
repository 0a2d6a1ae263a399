//! The processes that a test starts.

use std::env;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Child, Command};

/// A child process that is killed without warning when this is dropped, so that it does not outlive
/// a test that fails.
#[derive(Debug)]
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts a command.
    ///
    /// # Panics
    /// If it cannot be started.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Process {
        match command.spawn() {
            Ok(child) => Process { child },
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    /// Sends a signal, which is written as for `kill`, such as `"-TERM"`.
    ///
    /// # Panics
    /// If that fails.
    #[track_caller]
    pub fn signal(&self, signal: &str) {
        let status = Command::new("kill").args([signal, &self.id().to_string()]).status();
        assert!(status.is_ok_and(|status| status.success()), "cannot send {signal}");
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
        let _ = self.child.kill();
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
