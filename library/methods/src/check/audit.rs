//! Hands generated steps to the library's audit, which `TestCluster` uses too.
//!
//! The audit works on a `Store`, so we wrap an [`Instance`] in a `Store` whose commands are the
//! indices of the steps.

use super::any::AnyService;
use super::instance::{Defect, Failure, Instance, Step};
use super::report::failing_results;
use little_raft_cluster::testing::audit::{AuditFailure, Evidence, Mistake};
use little_raft_cluster::testing::audit::{Scope, audit_generated};
use little_raft_cluster::{Batch, Position, SnapshotWriter, Store, StoreResult};
use little_raft_system::sync::Mutex;
use std::fmt;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

/// How many steps `check_disk` runs at most. Each step costs several copies of the files.
const STEPS_WITH_KILLS: usize = 24;

/// Compares copies of the service after every `period` steps, and then has one copy load a
/// snapshot. `replies` has what the steps have returned before, or is empty.
pub(crate) fn compare_copies(
    service: &dyn AnyService, steps: &[Step], replies: &[Vec<u8>], period: usize,
) -> Option<Failure> {
    let known = steps.iter().zip(replies);
    let known = known.map(|(step, reply)| Outcome { step: step.clone(), reply: Ok(reply.clone()) });
    let AuditFailure { mistake, evidence, command } =
        audit(service, steps, known.collect(), Scope::Snapshots { period }).err()?;
    let defect = match (mistake, &evidence) {
        (Mistake::Failed, _) => Defect::CannotBeSerialized,
        (Mistake::NotDeterministic, Evidence::Outcomes { .. }) => Defect::DifferentResults,
        (Mistake::NotDeterministic, Evidence::Other(_)) => Defect::DifferentStates,
        (_, Evidence::Outcomes { .. }) => Defect::LostInSnapshot,
        (_, Evidence::Other(_)) => Defect::ChangedBySnapshot,
    };
    let (what, other) = match evidence {
        Evidence::Outcomes { found, expected } => (found, expected),
        Evidence::Other(text) => (text, String::new()),
    };
    Some(Failure { defect, at: command.unwrap_or(0), what, other })
}

/// Keeps several views of a durable state open, and simulates crashes of that state.
pub(crate) fn check_disk(service: &dyn AnyService, steps: &[Step]) -> Result<(), AuditFailure> {
    audit(service, &steps[..steps.len().min(STEPS_WITH_KILLS)], Vec::new(), Scope::Disk)
}

fn audit(
    service: &dyn AnyService, steps: &[Step], known: Vec<Outcome>, scope: Scope,
) -> Result<(), AuditFailure> {
    let steps = Arc::<[Step]>::from(steps);
    let open = |dir: &Path| {
        let instance = Mutex::new(Instance::open(service, service, dir)?);
        Ok(Audited { instance, steps: steps.clone() })
    };
    audit_generated(&open, steps.len(), known, scope)
}

struct Audited {
    /// A store must be `Sync`, but a connection to a database is not.
    instance: Mutex<Instance>,
    steps: Arc<[Step]>,
}

impl Store for Audited {
    type Command = usize;
    type Outcome = Outcome;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let instance = self.instance.get_mut();
        let position = batch.for_each(|index, _| {
            let step = self.steps[index].clone();
            Ok(Outcome { reply: instance.take_step(index, &step), step })
        })?;
        instance.state.set_position(position);
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        self.instance.get_mut().state.checkpoint()
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        Ok(SnapshotWriter::new(self.instance.lock().state.snapshot()?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        self.instance.get_mut().state.restore(from)
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.instance.lock().state.position())
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(self.instance.lock().digest())
    }
}

struct Outcome {
    step: Step,
    reply: Result<Vec<u8>, Failure>,
}

impl PartialEq for Outcome {
    fn eq(&self, other: &Outcome) -> bool {
        let (Ok(reply), Ok(other)) = (&self.reply, &other.reply) else { return false };
        match &self.step {
            Step::Call { call, .. } => call.method.is_same_reply(reply, other),
            Step::Timers { .. } => reply == other,
        }
    }
}

/// This output follows the word "returns" in a report.
impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.step, &self.reply) {
            (Step::Call { call, .. }, Ok(reply)) => f.write_str(&call.show_reply(reply)),
            (Step::Timers { .. }, Ok(names)) => {
                write!(f, "after the timers [{}]", String::from_utf8_lossy(names))
            }
            (_, Err(failure)) => write!(f, "nothing, as it {}", failing_results(failure).concat()),
        }
    }
}
