//! A replica in this process, as the network and other threads see it.

use super::inbox::{Inbox, Received};
use super::status::StatusBoard;
use crate::logger::Logger;
use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft::{Hint, ReplicaID};
use little_raft_system::sync::Mutex;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct LocalReplica {
    pub(crate) id: ReplicaID,
    pub(crate) logger: Logger,
    pub(crate) status: StatusBoard,
    inbox: Mutex<Inbox>,
    should_halt: AtomicBool,
    /// The two ends of the channel that the core calls `recv_msg`.
    notify_msg: Sender<()>,
    pub(crate) recv_msg: Receiver<()>,
}

impl LocalReplica {
    pub(super) fn new(id: ReplicaID, name: String) -> Arc<LocalReplica> {
        let (notify_msg, recv_msg) = bounded(1);
        Arc::new(LocalReplica {
            id,
            logger: Logger::new(name),
            status: StatusBoard::new(),
            inbox: Mutex::default(),
            should_halt: AtomicBool::new(false),
            notify_msg,
            recv_msg,
        })
    }

    /// Makes the core run an iteration of its loop, and ask for messages, hints and requests.
    pub(crate) fn wake(&self) {
        // If the channel is full, the core has been notified already.
        let _ = self.notify_msg.try_send(());
    }

    pub(super) fn deliver(&self, from: ReplicaID, bytes: Vec<u8>) {
        let is_added = self.inbox.lock().add_packet(Received { from, bytes });
        if is_added {
            self.wake();
        } else {
            self.logger.warn("is not keeping up, so packets are dropped and sent again later");
        }
    }

    pub(super) fn hint(&self, hint: Hint) {
        self.inbox.lock().add_hint(hint);
        self.wake();
    }

    pub(super) fn take_inbox(&self) -> Inbox {
        take(&mut self.inbox.lock())
    }

    /// Tells the replica to stop at the end of its current iteration.
    pub(crate) fn halt(&self) {
        self.should_halt.store(true, Ordering::Relaxed);
        self.wake();
    }

    pub(crate) fn should_halt(&self) -> bool {
        self.should_halt.load(Ordering::Relaxed)
    }
}
