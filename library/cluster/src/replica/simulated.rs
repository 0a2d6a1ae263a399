//! Lets a simulator run the core's iterations, in place of the loop in `Replica::start`.
//!
//! This code never runs outside a simulator, and only lives here because the type of our core is private.

use super::driver::Driver;
use super::shared::Shared;
use crate::protocol::entry::Transition;
use crate::protocol::snapshot::SnapshotData;
use crossbeam_channel::Receiver;
use little_raft::Replica;
use little_raft_system::simulator::LoadedReplica;
use std::any::Any;
use std::io;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

type Core = Replica<Driver, Transition, Driver, SnapshotData>;

pub(super) struct Simulated<'a> {
    core: Core,
    shared: &'a Shared,
    recv_msg: Receiver<()>,
    recv_transition: Receiver<()>,
}

impl<'a> Simulated<'a> {
    pub(super) fn new(core: Core, shared: &'a Shared) -> Self {
        let recv_msg = shared.mailbox.recv_msg.clone();
        let recv_transition = shared.recv_transition.clone();
        Simulated { core, shared, recv_msg, recv_transition }
    }
}

impl LoadedReplica for Simulated<'_> {
    fn raft(&mut self) -> &mut dyn Any {
        &mut self.core.raft
    }

    fn is_notified(&self) -> bool {
        !self.recv_msg.is_empty() || !self.recv_transition.is_empty()
    }

    fn should_halt(&self) -> bool {
        self.shared.mailbox.should_halt() || self.shared.mailbox.id() != self.core.raft.id
    }

    fn iterate(&mut self, alarm: &AtomicBool) -> io::Result<Duration> {
        // Each channel holds one notification at most.
        let has_transitions = || self.recv_transition.try_recv().is_ok();
        self.core.iterate(self.recv_msg.try_recv().is_ok(), has_transitions, alarm)
    }
}
