//! The stages that a replica goes through, and which calls it accepts in each.
//!
//! ```text
//!     NotMember ──► CatchingUp ◄──► Current
//!                      ▲   │           │
//!                      │   ▼           │          From any stage: Broken, and Fenced
//!            Missing, Skipping ◄───────┘
//! ```
//!
//! Only `Shared::update_lifecycle` changes the stage.

use crate::api::error::{Error, FenceReason, NotMemberReason};
use crate::api::pending::Wakers;
use crate::calls::Calls;
use crate::consistency::replica::Standing;
use std::io;

pub(super) const IS_MISSING: &str = "its store is empty, is older than its log, or belongs to \
     another replica, so this replica waits for a snapshot, and leaves the store untouched until \
     then. If no voter has the data, start this replica with its current store, or restore a \
     backup";

#[derive(Clone, Debug, Default)]
pub(crate) struct Lifecycle {
    stage: ReplicaStage,
    /// Whether the replica has stopped. This is no stage of its own, because a stopped replica
    /// still allows stale reads if it was `Current`.
    is_stopped: bool,
    /// Whether a clean stop has begun, so that we only finish the calls that we already have.
    is_draining: bool,
    /// What the consistency check says about our state. We go on applying the log in any standing.
    pub(super) standing: Standing,
    /// Whether a restored group has replaced ours. That does not keep us from applying the log.
    pub(super) is_obsolete: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplicaStage {
    NotMember(NotMemberReason),
    /// We have no state yet, are restoring one, or may have shown a later one before our restart.
    #[default]
    CatchingUp,
    /// Users may read the store.
    Current,
    /// We cannot apply the log, because of this [`Error::Outdated`] or [`Error::DataDiffers`]. So we skip
    /// the log until a state arrives that we can use. The core does not notice, and goes on storing,
    /// voting and leading.
    Skipping(Error),
    /// The store was deleted. Here too, we skip the log until a snapshot arrives.
    Missing,
    /// A change of the store has failed, panicked or been cut short, and the replica is stopping.
    Broken,
    /// The replica has stopped for good, and no other stage follows.
    Fenced(FenceReason),
}

impl ReplicaStage {
    /// The stage that follows an error of the store.
    pub(super) fn after(error: &io::Error) -> ReplicaStage {
        match Error::inside(error) {
            Some(cause @ (Error::Outdated(_) | Error::DataDiffers(_))) => {
                ReplicaStage::Skipping(cause.clone())
            }
            _ => ReplicaStage::Broken,
        }
    }

    pub(super) fn is_applying(&self) -> bool {
        matches!(self, ReplicaStage::CatchingUp | ReplicaStage::Current)
    }
}

impl Lifecycle {
    pub(super) fn stage(&self) -> &ReplicaStage {
        &self.stage
    }

    pub(super) fn enter(&mut self, stage: ReplicaStage) {
        if !matches!(self.stage, ReplicaStage::Fenced(_)) {
            self.stage = stage;
        }
    }

    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }

    pub(super) fn begin_draining(&mut self) {
        self.is_draining = true;
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Fails once the replica is fenced or stopped.
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        match self.stage {
            ReplicaStage::Fenced(reason) => Err(Error::Fenced(reason)),
            _ if self.is_stopped => Err(Error::Stopped),
            _ => Ok(()),
        }
    }

    /// Fails unless we accept changes of members or of the leader. If we may become a member
    /// without an operator's help, calls are queued until then.
    pub(crate) fn admit_change(&self) -> Result<(), Error> {
        self.check_running()?;
        match &self.stage {
            _ if self.is_draining => Err(Error::Stopped),
            ReplicaStage::NotMember(why) if why.needs_operator() => {
                Err(Error::NotMember(why.clone()))
            }
            ReplicaStage::Broken => Err(Error::Stopped),
            _ if self.is_obsolete => Err(Error::Obsolete),
            _ => Ok(()),
        }
    }

    /// Fails unless we accept writes, reads and calls for a snapshot.
    pub(crate) fn admit_store_call(&self) -> Result<(), Error> {
        self.admit_change()?;
        match (&self.stage, self.standing) {
            (_, Standing::Diverged { index }) => Err(Error::Diverged { index }),
            (ReplicaStage::Skipping(cause), _) => Err(cause.clone()),
            (ReplicaStage::Missing, _) => Err(Error::NotCurrent),
            (_, standing) if standing.is_waiting() => Ok(()),
            _ => self.check_standing(),
        }
    }

    /// Fails unless the consistency check allows stale reads.
    pub(super) fn check_standing(&self) -> Result<(), Error> {
        match self.standing {
            Standing::Good | Standing::Unconfirmed => Ok(()),
            Standing::ScanFailed => Err(Error::ScanFailed),
            Standing::Disputed { index } => Err(Error::Disputed { index }),
            Standing::Doubted | Standing::Verifying => Err(Error::NotCurrent),
            Standing::Diverged { index } => Err(Error::Diverged { index }),
        }
    }

    pub(super) fn has_diverged(&self) -> bool {
        matches!(self.standing, Standing::Diverged { .. })
    }

    pub(super) fn is_readable(&self) -> bool {
        self.stage == ReplicaStage::Current && self.check_standing().is_ok() && !self.is_obsolete
    }

    /// Fails the queued calls that we would refuse if they were new. Draining does not count as a
    /// reason, because its purpose is to let those calls finish.
    pub(super) fn fail_refused(mut self, calls: &mut Calls, wakers: &mut Wakers) {
        self.is_draining = false;
        if let Err(error) = self.admit_store_call() {
            calls.fail_store_calls(&error, wakers);
        }
        if let Err(error) = self.check_running() {
            calls.leaderships.on_stop(&error, wakers);
            calls.repairs.fail_all(&error, wakers);
            calls.releases.fail_all(&error, wakers);
            calls.bootstrap.fail(error, wakers);
        }
        // A replica that has asked for its own removal may be fenced before it gets the answer.
        let awaits_answers = matches!(self.stage, ReplicaStage::Fenced(_)) && !self.is_stopped;
        // An obsolete replica may have asked to keep its group.
        if !awaits_answers
            && let Err(error) = self.admit_change()
            && error != Error::Obsolete
        {
            calls.changes.fail_all(&error, wakers);
        }
    }

    /// Fails unless users may look at the store right now.
    pub(super) fn check_readable(&self) -> Result<(), Error> {
        match &self.stage {
            ReplicaStage::NotMember(reason) => Err(Error::NotMember(reason.clone())),
            stage if self.is_obsolete && stage.is_applying() => Err(Error::Obsolete),
            ReplicaStage::CatchingUp | ReplicaStage::Missing => {
                self.check_standing().and(Err(Error::NotCurrent))
            }
            ReplicaStage::Current => self.check_standing(),
            ReplicaStage::Skipping(cause) => Err(cause.clone()),
            ReplicaStage::Broken => Err(Error::Stopped),
            ReplicaStage::Fenced(reason) => Err(Error::Fenced(*reason)),
        }
    }

    /// The error for a call that times out without any effect.
    pub(super) fn timeout_error(&self) -> Error {
        match &self.stage {
            ReplicaStage::NotMember(reason) => Error::NotMember(reason.clone()),
            _ => Error::Timeout,
        }
    }
}
