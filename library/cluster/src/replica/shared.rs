//! What a replica's thread shares with its callers and with the clock.

use super::io_timers::Watch;
use super::state_lock::{Condition, StateLock};
use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::{Error, FenceReason, StoreResult};
use crate::api::pending::Wakers;
use crate::api::store::Store;
use crate::api::subscription::Publisher;
use crate::calls::{Admission, Calls};
use crate::monitor::notes::Notes;
use crate::monitor::placement::HostLoad;
use crate::protocol::meta::Addresses;
use crate::snapshot::log_cache::LogCache;
use crate::transport::mailbox::Mailbox;
use crate::util::ticker::{Timed, set_alarm};
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use little_raft::Index;
use little_raft_system::sync::{Latch, Mutex};
use std::any::Any;
use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

type Stamp = Box<dyn FnMut() -> Option<Bytes> + Send>;
type WriteObserver = Box<dyn FnMut(Duration) + Send>;

pub(crate) struct Shared<S: Store> {
    pub(crate) config: Config,
    pub(crate) seeds: BTreeSet<Address>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) host: HostLoad,
    /// Our folder, unless we are in memory.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) watch: Watch,
    pub(crate) state: StateLock<S>,
    /// Only ever locked for a moment, so that a call returns at once whatever the replica is doing.
    pub(crate) calls: Mutex<Calls<S::Outcome>>,
    pub(crate) publisher: Publisher,
    pub(crate) notes: Mutex<Notes>,
    /// These two are the program's, and are called on the replica's thread.
    pub(crate) stamp: Mutex<Option<Stamp>>,
    pub(crate) write_observer: Mutex<Option<WriteObserver>>,
    pub(crate) group_id: Mutex<Option<u64>>,
    /// The addresses of the latest membership.
    pub(crate) members: Mutex<Addresses>,
    /// The log, as the storage has it.
    pub(crate) log: Mutex<LogCache>,
    /// An error or a panic that the core knows nothing of.
    failure: Mutex<Option<io::Error>>,
    /// Why the replica stopped. It is set once it has let go of its network and its storage.
    /// It has an `Arc` of its own, so that the replica's thread can let go of `Shared` first.
    pub(crate) ending: Arc<Latch<io::Result<()>>>,
    /// The two ends of the channel that the core calls `recv_transition`.
    notify_transition: Sender<()>,
    pub(crate) recv_transition: Receiver<()>,
}

impl<S: Store> Shared<S> {
    pub(crate) fn new(
        config: Config, mailbox: Arc<Mailbox>, host: HostLoad, dir: Option<PathBuf>, state: S,
    ) -> io::Result<Shared<S>> {
        let (notify_transition, recv_transition) = bounded(1);
        Ok(Shared {
            seeds: config.check()?,
            notes: Mutex::new(Notes::new(mailbox.id)),
            mailbox,
            host,
            dir,
            watch: Watch::default(),
            state: StateLock::new(state),
            calls: Mutex::new(Calls::new(&config)),
            publisher: Publisher::default(),
            stamp: Mutex::default(),
            write_observer: Mutex::default(),
            group_id: Mutex::default(),
            members: Mutex::default(),
            log: Mutex::default(),
            failure: Mutex::default(),
            ending: Arc::default(),
            notify_transition,
            recv_transition,
            config,
        })
    }

    /// Fails all reads, writes and subscriptions from now on.
    pub(crate) fn fence(&self, reason: FenceReason) {
        let level = match reason {
            FenceReason::Removed | FenceReason::Dissolved => log::Level::Warn,
            FenceReason::RolledBack | FenceReason::Superseded | FenceReason::Diverged => {
                log::Level::Error
            }
        };
        log::log!(level, "{} has ended: {reason}", self.mailbox.logger.name());
        // The machine skips commands from now on. If it saw the writes that we have sent before we
        // have failed them, it would conclude that they are not in the log.
        self.update_calls(|calls, wakers| {
            self.state.set_condition(Condition::Fenced(reason));
            calls.set_admission(Admission::Fenced(reason), wakers);
        });
        self.publisher.stop(Error::Fenced(reason));
    }

    /// What calls fail with once the replica has stopped.
    pub(crate) fn stop_reason(&self) -> Error {
        match self.state.condition() {
            Condition::Fenced(reason) => Error::Fenced(reason),
            _ => Error::Stopped,
        }
    }

    /// Fails all calls and subscriptions, because the replica's thread is ending.
    pub(crate) fn close(&self) {
        let reason = self.stop_reason();
        self.publisher.stop(reason.clone());
        self.update_calls(|calls, wakers| calls.set_admission(Admission::Nothing(reason), wakers));
    }

    /// Stops the replica with this error.
    pub(crate) fn fail(&self, error: io::Error) {
        log::error!("{} stopped: {error}", self.mailbox.logger.name());
        self.failure.lock().get_or_insert(error);
        self.mailbox.halt();
    }

    /// Stops the replica if `run` panics.
    pub(crate) fn catch_panic<R>(&self, run: impl FnOnce() -> R) -> Option<R> {
        let fail = |panic: Box<dyn Any + Send>| {
            let (applied, _) = self.state.applied();
            self.fail(describe(&*panic, applied));
        };
        catch_unwind(AssertUnwindSafe(run)).map_err(fail).ok()
    }

    /// A reader's closure may call `Handle::stop`, which waits for our threads. To avoid a
    /// deadlock, we stop waiting for readers when we are told to halt.
    pub(crate) fn modify<R>(&self, modify: impl FnOnce(&mut S) -> StoreResult<R>) -> io::Result<R> {
        self.state.modify(|| self.mailbox.should_halt(), modify)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.lock().is_some()
    }

    pub(crate) fn take_failure(&self) -> Option<io::Error> {
        self.failure.lock().take()
    }

    /// Makes the core ask for transitions and reads, which is also when we send our calls.
    pub(crate) fn wake_for_calls(&self) {
        // If the channel is full, the core has been notified already.
        let _ = self.notify_transition.try_send(());
    }

    pub(crate) fn wake_for_calls_at(&self, time: Instant) {
        set_alarm(time, self.notify_transition.clone());
    }

    /// Runs `update` with the calls locked, and afterwards wakes the callers that got a result.
    pub(crate) fn update_calls<R>(
        &self, update: impl FnOnce(&mut Calls<S::Outcome>, &mut Wakers) -> R,
    ) -> R {
        let mut wakers = Wakers::default();
        let result = update(&mut self.calls.lock(), &mut wakers);
        drop(wakers);
        result
    }
}

/// Turns the panic that stopped a replica into an error.
fn describe(panic: &(dyn Any + Send), applied: Index) -> io::Error {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = literal.or(formatted).unwrap_or("see stderr");
    io::Error::other(format!(
        "its state machine or storage panicked: {message} (after index {applied})"
    ))
}

impl<S: Store> Timed for Shared<S> {
    fn tick(&self, now: Instant) {
        self.update_calls(|calls, wakers| calls.expire(now, wakers));
        self.state.wake_tasks();
        if self.calls.lock().changes.has_waiting() {
            // A change takes several steps, and should not wait for a heartbeat before each.
            self.wake_for_calls();
        }
        if self.is_stuck(now) {
            self.publisher.publish(|update| update.leader = None);
        }
    }

    fn is_stuck(&self, now: Instant) -> bool {
        self.mailbox.status.is_stuck(now)
    }

    fn warn_stuck(&self) {
        self.mailbox.logger.warn(match S::IS_VALUE {
            true => "is stuck on its disk, in `apply` or behind a slow read",
            false => "is stuck on its disk",
        });
    }
}
