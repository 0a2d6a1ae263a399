//! A replica in this process, as the network and other threads see it.

use super::inbox::{Inbox, PeerEventKind, Received};
use super::notices::Notices;
use crate::api::address::Address;
use crate::api::progress::Meters;
use crate::util::logger::Logger;
use crate::util::subjects::NETWORK;
use crate::util::ticker::set_alarm;
use crossbeam_channel::{Receiver, Sender, bounded, never, select};
use little_raft::ReplicaID;
use little_raft_system as system;
use little_raft_system::simulator::simulator;
use little_raft_system::sync::Mutex;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

pub(crate) struct Mailbox {
    id: AtomicUsize,
    pub(crate) address: Address,
    pub(crate) logger: Logger,
    /// What is wrong with our host's connections, if it has any.
    pub(crate) notices: Option<Arc<Notices>>,
    pub(crate) meters: Meters,
    /// The address of each member that the group has had since our start, and whether it is still a
    /// member.
    members: Mutex<BTreeMap<Address, bool>>,
    inbox: Mutex<Inbox>,
    should_halt: AtomicBool,
    /// Whether somebody has called [`wake`](Self::wake) since the replica last asked.
    is_woken: AtomicBool,
    /// The two ends of the channel that the core calls `recv_msg`.
    notify_msg: Sender<()>,
    pub(crate) recv_msg: Receiver<()>,
}

impl Mailbox {
    pub(crate) fn new(
        id: ReplicaID, address: Address, name: String, notices: Option<Arc<Notices>>,
    ) -> Arc<Mailbox> {
        let (notify_msg, recv_msg) = bounded(1);
        Arc::new(Mailbox {
            id: AtomicUsize::new(id),
            address,
            logger: Logger::new(name),
            notices,
            meters: Meters::default(),
            members: Mutex::default(),
            inbox: Mutex::default(),
            should_halt: AtomicBool::new(false),
            is_woken: AtomicBool::new(false),
            notify_msg,
            recv_msg,
        })
    }

    pub(crate) fn id(&self) -> ReplicaID {
        self.id.load(Ordering::Relaxed)
    }

    /// Sets the new ID of a replica that returns to its seat. Changing the ID ends the current
    /// core.
    pub(crate) fn set_id(&self, id: ReplicaID) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Tells the network where the group's members are now.
    pub(crate) fn set_members(&self, addresses: impl Iterator<Item = Address>) {
        let mut members = self.members.lock();
        members.values_mut().for_each(|is_member| *is_member = false);
        members.extend(addresses.map(|address| (address, true)));
    }

    /// Whether the group still has a member at this address. `None` if we have never seen one there.
    pub(crate) fn is_still_member(&self, address: &Address) -> Option<bool> {
        self.members.lock().get(address).copied()
    }

    /// Makes the core run an iteration of its loop, and ask for messages, hints and requests. That
    /// iteration includes the periodic housekeeping, which a busy replica would otherwise skip.
    pub(crate) fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.notify();
    }

    pub(crate) fn take_is_woken(&self) -> bool {
        self.is_woken.swap(false, Ordering::Acquire)
    }

    /// Makes the core run an iteration at this time.
    pub(crate) fn notify_at(&self, time: Instant) {
        set_alarm(time, self.notify_msg.clone());
    }

    fn notify(&self) {
        // If the channel is full, the core has been notified already.
        let _ = self.notify_msg.try_send(());
    }

    /// Waits for a notification in place of the core, while the core is not running yet.
    pub(crate) fn wait(&self, deadline: Instant) {
        match simulator() {
            Some(simulator) => {
                simulator.block_until(Some(deadline), &mut || !self.recv_msg.is_empty());
                let _ = self.recv_msg.try_recv();
            }
            // Unlike `recv_deadline`, this does not spin or yield first.
            None => select! {
                recv(self.recv_msg) -> _ => {}
                recv(never::<()>()) -> _ => {}
                default(deadline - system::now()) => {}
            },
        }
    }

    pub(crate) fn deliver(&self, packet: Received) {
        let is_added = self.inbox.lock().add_packet(packet);
        if is_added {
            self.notify();
        } else {
            self.logger
                .warn(NETWORK, "is not keeping up, so packets are dropped and sent again later");
        }
    }

    pub(crate) fn tell(&self, about: &Address, kind: PeerEventKind) {
        self.inbox.lock().add_event(about, kind);
        self.wake();
    }

    pub(crate) fn take_inbox(&self) -> Inbox {
        take(&mut self.inbox.lock())
    }

    /// Tells the replica to stop at the end of its current iteration, and cancels any snapshot that
    /// it is writing or restoring.
    pub(crate) fn halt(&self) {
        self.should_halt.store(true, Ordering::Relaxed);
        self.meters.cancel();
        self.wake();
    }

    pub(crate) fn should_halt(&self) -> bool {
        self.should_halt.load(Ordering::Relaxed)
    }
}
