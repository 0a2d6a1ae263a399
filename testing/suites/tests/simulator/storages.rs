//! The test suite for storages, with writes that fail.

use little_raft::{LogUpdate, Storage};
use little_raft_simulator::MemoryStorage;
use little_raft_simulator::conformance::{FailingFixture, Fixture, Write, check_failures};
use std::io::{Error, Result};

/// When the next write fails.
#[derive(Clone, Copy)]
enum Failure {
    BeforeWriting,
    AfterWriting,
}

struct Failing {
    memory: MemoryStorage<Write>,
    next_failure: Option<Failure>,
    has_failed: bool,
}

impl Storage<Write> for Failing {
    fn load(&mut self) -> Result<Option<LogUpdate<Write>>> {
        self.memory.load()
    }

    fn persist(&mut self, update: LogUpdate<Write>) -> Result<()> {
        if self.has_failed {
            return Err(Error::other("a write has failed before"));
        }
        self.has_failed = self.next_failure.is_some();
        if let Some(Failure::BeforeWriting) = self.next_failure {
            return Err(Error::other("the disk is full"));
        }
        self.memory.persist(update)?;
        if self.has_failed { Err(Error::other("the power is lost")) } else { Ok(()) }
    }
}

struct Memory(MemoryStorage<Write>);

impl Fixture for Memory {
    type Storage = Failing;

    fn open(&mut self) -> Result<Failing> {
        Ok(Failing { memory: self.0.clone(), next_failure: None, has_failed: false })
    }
}

impl FailingFixture for Memory {
    fn fail_next_persist(&mut self, storage: &mut Failing, point: usize) {
        let is_early = point.is_multiple_of(2);
        storage.next_failure =
            Some(if is_early { Failure::BeforeWriting } else { Failure::AfterWriting });
    }
}

#[test]
fn a_write_that_fails_has_happened_as_a_whole_or_not_at_all() {
    check_failures(|| Memory(MemoryStorage::default()));
}
