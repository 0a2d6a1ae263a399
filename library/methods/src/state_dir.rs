//! The directory of a durable state.
//!
//! Restoring a snapshot must replace all data, and a crash must not leave half of it. So each
//! restore fills a new *generation*, which is a directory with the next number. A marker file
//! beside the directory says that the generation is not complete yet:
//!
//! ```text
//! 1/   2/   2.incomplete
//! ```

use crate::service::Service;
use crate::state::{Kind, Records};
use little_raft_cluster::StoreResult;
use little_raft_cluster::store::{create_dir, sync_dir};
use little_raft_system::descriptors::open_patiently;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf, absolute};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A state may have temporary directories beside its own, if their names begin with this prefix.
/// The next start deletes those that a crash has left.
pub const SCRATCH_PREFIX: &str = "scratch-";
const MARKER: &str = "incomplete";
/// A replica that was just stopped may need a moment to let go of its state.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) struct StateDir {
    path: PathBuf,
    /// The number of the current generation, or 0 if there is none yet.
    current: u64,
    _lock: File,
}

impl StateDir {
    /// Opens a state of either kind. A state in memory is always new, and gets no directory.
    pub(crate) fn open_state<S: Service>(path: &Path) -> StoreResult<(Option<StateDir>, S)> {
        if !S::Kind::IS_DURABLE {
            return Ok((None, S::Kind::open(path)?));
        }
        let (state_dir, state) = StateDir::open(path, S::Kind::open)?;
        Ok((Some(state_dir), state))
    }

    /// Replaces `state` with the state in a snapshot. A durable state also gets a checkpoint with
    /// `records`.
    pub(crate) fn load_state<S: Service>(
        state_dir: Option<&mut StateDir>, state: &mut S, from: &mut dyn Read,
        records: impl FnOnce() -> Records,
    ) -> StoreResult<()> {
        let mut load = |dir: &Path| S::Kind::load(dir, from, S::UNCHECKED_FIELDS);
        let Some(state_dir) = state_dir else {
            *state = load(Path::new(""))?;
            return Ok(());
        };
        state_dir.replace(state, |dir| {
            let mut state = load(dir)?;
            S::Kind::checkpoint(&mut state, &records())?;
            Ok(state)
        })
    }

    /// Opens the current generation with `open`, and deletes all others.
    fn open<S>(
        path: &Path, open: impl FnOnce(&Path) -> StoreResult<S>,
    ) -> StoreResult<(StateDir, S)> {
        let path = absolute(path)?;
        create_dir(&path)?;
        let mut state_dir = StateDir { _lock: lock(&path)?, path, current: 0 };
        // A process may have been killed between deleting a marker and making that durable.
        sync_dir(&state_dir.path)?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&state_dir.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            numbers.extend(name.parse::<u64>());
            if name.starts_with(SCRATCH_PREFIX) {
                fs::remove_dir_all(state_dir.path.join(name))?;
            }
        }
        for number in &numbers {
            if !state_dir.marker(*number).try_exists()? {
                state_dir.current = state_dir.current.max(*number);
            }
        }
        for number in numbers.into_iter().filter(|number| *number != state_dir.current) {
            fs::remove_dir_all(state_dir.generation(number))?;
        }
        let state = match state_dir.current {
            0 => state_dir.fill_next(open)?,
            current => {
                // We sync the directory, because an operator may have just moved it to this disk
                // without an fsync.
                let dir = state_dir.generation(current);
                sync_dir(&dir)?;
                open(&dir)?
            }
        };
        Ok((state_dir, state))
    }

    /// Lets `fill` make a durable state in an empty directory, which then replaces `state`. If
    /// `fill` fails, nothing has changed.
    fn replace<S>(
        &mut self, state: &mut S, fill: impl FnOnce(&Path) -> StoreResult<S>,
    ) -> StoreResult<()> {
        let old = self.generation(self.current);
        *state = self.fill_next(fill)?;
        if old.exists() {
            open_patiently(|| fs::remove_dir_all(&old))?;
        }
        Ok(())
    }

    fn fill_next<S>(&mut self, fill: impl FnOnce(&Path) -> StoreResult<S>) -> StoreResult<S> {
        let next = self.current + 1;
        let dir = self.generation(next);
        create_dir(&self.path)?;
        open_patiently(|| File::create(self.marker(next)))?;
        sync_dir(&self.path)?;
        create_dir(&dir)?;
        // If even the removal fails, the next start tries again.
        let state = fill(&dir).inspect_err(|_| drop(fs::remove_dir_all(&dir)))?;
        sync_dir(&dir)?;
        fs::remove_file(self.marker(next))?;
        sync_dir(&self.path)?;
        self.current = next;
        Ok(state)
    }

    fn generation(&self, number: u64) -> PathBuf {
        self.path.join(number.to_string())
    }

    fn marker(&self, number: u64) -> PathBuf {
        self.generation(number).with_extension(MARKER)
    }
}

fn lock(dir: &Path) -> io::Result<File> {
    // We lock this directory in the same way as a host's directory.
    let file = if cfg!(unix) { File::open(dir)? } else { File::create(dir.join("lock"))? };
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => {
                sleep(LOCK_RETRY_DELAY);
            }
            Err(TryLockError::WouldBlock) => {
                let text = "the directory is in use: stop its replica, and drop that replica's \
                     clients and calls";
                return Err(io::Error::new(ErrorKind::ResourceBusy, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    fn write(text: &'static str) -> impl Fn(&Path) -> StoreResult<String> {
        move |dir| Ok(fs::write(dir.join("data"), text).map(|()| text.into())?)
    }

    fn read(dir: &Path) -> StoreResult<String> {
        Ok(fs::read_to_string(dir.join("data"))?)
    }

    #[test]
    fn a_restore_that_fails_or_is_interrupted_leaves_the_old_data() {
        let dir = tempfile::tempdir().unwrap();
        let (mut state_dir, mut state) = StateDir::open(dir.path(), write("old")).unwrap();
        let fail = |dir: &Path| write("failed")(dir).and(Err("the disk is full".into()));
        assert!(state_dir.replace(&mut state, fail).is_err());
        // After a panic, nothing is cleaned up, just as after a crash.
        let crash = |dir: &Path| panic!("{:?}", write("half")(dir));
        assert!(catch_unwind(AssertUnwindSafe(|| state_dir.replace(&mut state, crash))).is_err());
        drop(state_dir);

        let (mut state_dir, mut state) = StateDir::open(dir.path(), read).unwrap();
        assert_eq!(state, "old");
        state_dir.replace(&mut state, write("new")).unwrap();
        drop(state_dir);
        fs::create_dir(dir.path().join("scratch-1")).unwrap();
        let (_, state) = StateDir::open(dir.path(), read).unwrap();
        assert_eq!(state, "new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + usize::from(cfg!(windows)));
    }
}
