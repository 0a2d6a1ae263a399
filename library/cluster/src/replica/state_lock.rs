//! The user's store, which one thread modifies and any thread or task may read.
//!
//! The writer and the readers take turns. A reader that finds the writer there, or waiting, joins a
//! queue. When the writer is done, it wakes the whole queue in order, and lets those readers finish
//! before its next change. So a reader waits for one change, and a change for one queue of readers.
//! Threads and tasks share the queue, because a thread just blocks on the same future.
//!
//! We cannot simply hand the lock to a task, because nobody may ever poll that task again. So if no
//! woken reader turns up for a moment, the writer goes ahead. A reader that was only late queues
//! again, and the writer waits longer for it next time.

use super::status::StatusWatch;
use crate::api::dyn_store::DynStore;
use crate::api::error::Error;
use crate::api::pending::Wakers;
use little_raft::Index;
use little_raft_system as system;
use little_raft_system::sync::{Condvar, MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use little_raft_system::thread::block_on;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::mem::take;
use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// If no read ends for this long, the writer checks whether to give up, and lets the queue go first,
/// because a reader's closure may be waiting for another read. The value is arbitrary.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The least and the most time that the writer waits for a reader that it has woken. An idle
/// executor needs far less than `MIN_GRACE`. Only a reader that has been late five times gets
/// `MAX_GRACE`, which is arbitrary.
const MIN_GRACE: Duration = Duration::from_millis(1);
const MAX_GRACE: Duration = Duration::from_secs(1);

pub(crate) struct StateLock {
    /// The user's store, which is only `None` once the last handle has been dropped.
    store: RwLock<Option<Box<dyn DynStore>>>,
    /// Whether the store is to be dropped as soon as nobody reads it.
    is_released: AtomicBool,
    /// The replica's status, which says whether users may read the store.
    status: StatusWatch,
    /// The last entry of which the store has applied any command. A `State` can be read in the
    /// middle of an entry.
    begun: AtomicUsize,
    queue: Mutex<Queue>,
    reader_left: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Whether the writer has the store, or is waiting for it.
    has_writer: bool,
    /// The readers that have the store right now, by the numbers of their turns.
    reading: BTreeSet<u64>,
    /// The readers that go after the writer, and those that go before it, by their ticket's number.
    waiting: BTreeMap<u64, Waiter>,
    woken: BTreeMap<u64, Waiter>,
    next_number: u64,
}

struct Waiter {
    waker: Waker,
    grace: Duration,
}

/// A reader's place in the queue. It gets its number when it first has to wait.
#[derive(Default)]
pub(crate) struct Ticket {
    number: Option<u64>,
    grace: Duration,
}

pub(crate) struct ReadGuard<'a> {
    store: MappedRwLockReadGuard<'a, dyn DynStore>,
    _turn: ReadTurn<'a>,
}

/// A reader's turn. Like a `WriteTurn`, it ends when it is dropped, even if the user's code panics.
struct ReadTurn<'a> {
    lock: &'a StateLock,
    number: u64,
}

struct WriteTurn<'a> {
    lock: &'a StateLock,
}

impl StateLock {
    pub(super) fn new(store: Box<dyn DynStore>, status: StatusWatch) -> StateLock {
        StateLock {
            store: RwLock::new(Some(store)),
            is_released: AtomicBool::new(false),
            status,
            begun: AtomicUsize::new(0),
            queue: Mutex::default(),
            reader_left: Condvar::default(),
        }
    }

    /// Records that the store is about to change for this entry or snapshot. `Relaxed` is enough,
    /// because whoever sees that change has taken a lock since.
    pub(super) fn begin(&self, index: Index) {
        self.begun.store(index, Relaxed);
    }

    /// An index that covers all that the store has shown.
    pub(crate) fn shown(&self) -> Index {
        self.status.read(|status| status.applied).max(self.begun.load(Relaxed))
    }

    /// Blocks until it is this thread's turn to read.
    pub(crate) fn read(&self, deadline: Instant) -> Result<ReadGuard<'_>, Error> {
        let mut ticket = Ticket::default();
        block_on(poll_fn(|context| self.poll_read(&mut ticket, deadline, context.waker())))
    }

    /// Locks the store for a user, or puts the reader in the queue.
    pub(crate) fn poll_read(
        &self, ticket: &mut Ticket, deadline: Instant, waker: &Waker,
    ) -> Poll<Result<ReadGuard<'_>, Error>> {
        // A restore holds the lock for a long time, and there is no point in waiting for it.
        self.check_readable().inspect_err(|_| self.leave(ticket))?;
        let Some(number) = self.queue.lock().enter(ticket, waker) else {
            if system::now() < deadline {
                return Poll::Pending;
            }
            self.leave(ticket);
            return Poll::Ready(Err(Error::Timeout));
        };
        let turn = ReadTurn { lock: self, number };
        self.check_readable()?;
        let store = RwLockReadGuard::try_map(self.store.read(), Option::as_deref);
        Poll::Ready(Ok(ReadGuard { store: store.map_err(|_| Error::Stopped)?, _turn: turn }))
    }

    /// Gives up a place in the queue.
    pub(crate) fn leave(&self, ticket: &mut Ticket) {
        let Some(number) = ticket.number.take() else { return };
        let mut queue = self.queue.lock();
        let _waiter = queue.waiting.remove(&number).or_else(|| queue.woken.remove(&number));
        drop(queue);
        self.reader_left.notify_one();
    }

    fn check_readable(&self) -> Result<(), Error> {
        self.status.read(|status| status.lifecycle.check_readable())
    }

    /// Lets the waiting readers notice their deadlines. They keep their places.
    pub(super) fn tick(&self) {
        let wakers = self.queue.lock().wakers();
        drop(wakers);
    }

    /// Reads the store for the replica's own use, even if users may not.
    pub(crate) fn inspect<R>(&self, read: impl FnOnce(&dyn DynStore) -> R) -> R {
        read(self.store.read().as_deref().expect("the store outlives the replica's threads"))
    }

    /// Modifies the store once the readers are done. If we give up waiting for the readers, the
    /// error is [`Error::Stopped`].
    pub(super) fn modify<R>(
        &self, should_give_up: impl Fn() -> bool,
        modify: impl FnOnce(&mut dyn DynStore) -> io::Result<R>,
    ) -> io::Result<R> {
        let stopped = || io::Error::other(Error::Stopped);
        let mut timeout = CHECK_INTERVAL;
        let mut oldest_reader = None;
        loop {
            if let Some(_turn) = self.wait_for_readers(timeout)
                && let Some(mut store) = self.store.try_write_for(CHECK_INTERVAL)
            {
                return modify(store.as_deref_mut().ok_or_else(stopped)?);
            }
            if should_give_up() {
                return Err(stopped());
            }
            // If the reader in our way has finished, it was only slow. Slow readers that overlap
            // would keep us out forever, unless we wait longer than they take.
            let reading = &self.queue.lock().reading;
            if oldest_reader.is_some_and(|number| !reading.contains(&number)) {
                timeout *= 2;
            }
            oldest_reader = reading.first().copied();
        }
    }

    /// Waits until the writer may have the store. Returns `None` if no read ends within `timeout`.
    fn wait_for_readers(&self, timeout: Duration) -> Option<WriteTurn<'_>> {
        let turn = WriteTurn { lock: self };
        // Dropping a waker may run any code, so these waiters have to outlive our lock on the
        // queue.
        let mut passed_over = BTreeMap::new();
        let mut queue = self.queue.lock();
        queue.has_writer = true;
        loop {
            if !queue.reading.is_empty() {
                if !self.reader_left.wait(&mut queue, Some(system::now() + timeout)) {
                    return None;
                }
                continue;
            }
            // The oldest reader has missed the most turns.
            let Some(oldest) = queue.woken.values().next() else { return Some(turn) };
            let deadline = system::now() + oldest.grace;
            if !self.reader_left.wait(&mut queue, Some(deadline)) && queue.reading.is_empty() {
                passed_over.append(&mut queue.woken);
            }
        }
    }

    /// Drops the store now, so that its files can be opened again, even if a pending read or the
    /// ticker still refers to us. We cannot drop the store while a reader's closure is running, and
    /// that closure may be our own caller. In that case, the last reader drops the store.
    pub(crate) fn release(&self) {
        self.is_released.store(true, SeqCst);
        self.try_to_drop_store(CHECK_INTERVAL);
    }

    fn try_to_drop_store(&self, timeout: Duration) {
        let store = self.store.try_write_for(timeout).and_then(|mut store| store.take());
        drop(store);
    }
}

impl Queue {
    /// Returns the number of this reader's turn, or queues the reader.
    fn enter(&mut self, ticket: &mut Ticket, waker: &Waker) -> Option<u64> {
        self.next_number += 1;
        let woken = ticket.number.and_then(|number| self.woken.remove(&number));
        if woken.is_some() || !self.has_writer {
            ticket.number = None;
            self.reading.insert(self.next_number);
            return Some(self.next_number);
        }
        let number = *ticket.number.get_or_insert(self.next_number);
        if !self.waiting.contains_key(&number) {
            ticket.grace = (4 * ticket.grace).clamp(MIN_GRACE, MAX_GRACE);
        }
        self.waiting.insert(number, Waiter { waker: waker.clone(), grace: ticket.grace });
        None
    }

    fn wakers(&self) -> Wakers {
        let mut wakers = Wakers::default();
        for waiter in self.waiting.values() {
            wakers.push(waiter.waker.clone());
        }
        wakers
    }
}

impl Deref for ReadGuard<'_> {
    type Target = dyn DynStore;

    fn deref(&self) -> &Self::Target {
        &*self.store
    }
}

impl Drop for ReadTurn<'_> {
    fn drop(&mut self) {
        self.lock.queue.lock().reading.remove(&self.number);
        self.lock.reader_left.notify_one();
        if self.lock.is_released.load(SeqCst) {
            self.lock.try_to_drop_store(Duration::ZERO);
        }
    }
}

impl Drop for WriteTurn<'_> {
    fn drop(&mut self) {
        let mut queue = self.lock.queue.lock();
        let wakers = queue.wakers();
        let mut waiting = take(&mut queue.waiting);
        queue.woken.append(&mut waiting);
        queue.has_writer = false;
        drop(queue);
        drop(wakers);
    }
}
