//! The caller that is waiting for a bootstrap. `replica/join.rs` does the work, and keeps the time.

use crate::api::error::{BootstrapRefusal, Error};
use crate::api::pending::{Pending, Promise, Wakers, promise};
use crate::protocol::meta::Lineage;
use crate::protocol::snapshot::SnapshotData;
use std::mem::take;

#[derive(Default)]
pub(crate) struct BootstrapCall {
    promise: Option<Promise>,
    /// Set until the replica's thread has picked the call up.
    request: Option<BootstrapRequest>,
    is_restore: bool,
    effect: Effect,
}

#[derive(Default)]
pub(crate) struct BootstrapRequest {
    pub(crate) backup: Option<SnapshotData>,
    pub(crate) lineage: Option<Lineage>,
}

/// What the call has done that we cannot take back.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Effect {
    #[default]
    None,
    /// An initial member with the same plan has seen ours, and may create the group at any time.
    BackedAnother,
    /// We are storing the metadata of the new group.
    Created,
}

impl BootstrapCall {
    pub(crate) fn is_in_progress(&self) -> bool {
        self.promise.is_some()
    }

    pub(crate) fn begin(&mut self, request: BootstrapRequest) -> Pending<()> {
        debug_assert!(!self.is_in_progress());
        let (promise, pending) = promise();
        *self = BootstrapCall {
            promise: Some(promise),
            is_restore: request.backup.is_some(),
            request: Some(request),
            effect: Effect::None,
        };
        pending
    }

    pub(crate) fn take_request(&mut self) -> Option<BootstrapRequest> {
        self.request.take()
    }

    pub(crate) fn set_effect(&mut self, effect: Effect) {
        self.effect = effect;
    }

    /// Ends the call, because the replica has durably become a member of some group.
    pub(crate) fn on_member(&mut self, wakers: &mut Wakers) {
        let result = match self.effect {
            Effect::None => Err(Error::CannotBootstrap(BootstrapRefusal::AlreadyMember)),
            // The group may also stem from a plan to which we had consented before the call.
            Effect::BackedAnother if self.is_restore => Err(Error::OutcomeUnknown),
            Effect::BackedAnother | Effect::Created => Ok(()),
        };
        self.resolve(result, wakers);
    }

    pub(crate) fn fail(&mut self, error: Error, wakers: &mut Wakers) {
        let error = if self.effect == Effect::None { error } else { Error::OutcomeUnknown };
        self.resolve(Err(error), wakers);
    }

    fn resolve(&mut self, result: Result<(), Error>, wakers: &mut Wakers) {
        if let Some(promise) = take(self).promise {
            promise.resolve(result, wakers);
        }
    }
}
