//! The thread that all clients of a process share: it waits for replies, and for the time when
//! something is due.

use super::driver::{Afterwards, ClientThread, Driver};
use crossbeam_channel::{Receiver, unbounded};
use mio::{Events, Poll, Token, Waker};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::mem::replace;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{process, thread};

/// No client has this number.
const WAKER: Token = Token(usize::MAX);

/// The thread of this process. The first client starts it. Without calls, it rests.
pub(super) fn shared_thread() -> Arc<ClientThread> {
    // A process that was forked has a copy of this, but not the thread.
    static THREADS: Mutex<BTreeMap<u32, Arc<ClientThread>>> = Mutex::new(BTreeMap::new());
    let mut threads = THREADS.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let start = || Arc::new(start().expect("cannot start the thread of all clients"));
    threads.entry(process::id()).or_insert_with(start).clone()
}

fn start() -> io::Result<ClientThread> {
    let poll = Poll::new()?;
    let registry = poll.registry().try_clone()?;
    let waker = Waker::new(&registry, WAKER)?;
    let (sender, clients) = unbounded();
    thread::Builder::new().spawn(move || run(poll, &clients))?;
    Ok(ClientThread { registry, waker, clients: sender })
}

fn run(mut poll: Poll, arrivals: &Receiver<Arc<Driver>>) {
    let mut events = Events::with_capacity(1024);
    let mut clients = HashMap::new();
    // Some may be outdated. Then a client is looked at too early, which does no harm.
    let mut timers: BTreeSet<(Instant, usize)> = BTreeSet::new();
    let mut afterwards = Afterwards::default();
    loop {
        let next = timers.first().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        if let Err(error) = poll.poll(&mut events, next)
            && error.kind() != ErrorKind::Interrupted
        {
            warn!("cannot wait for replies: {error}");
            thread::sleep(Duration::from_millis(10));
        }
        let mut ready: BTreeSet<usize> = events.iter().map(|event| event.token().0).collect();
        for client in arrivals.try_iter() {
            if client.lock().is_closed {
                clients.remove(&client.number);
            } else {
                ready.insert(client.number);
                clients.insert(client.number, client);
            }
        }
        for event in events.iter().filter(|event| event.is_read_closed()) {
            if let Some(client) = clients.get(&event.token().0) {
                client.lock().mark_closing();
            }
        }
        let later = timers.split_off(&(Instant::now(), 0));
        ready.extend(replace(&mut timers, later).into_iter().map(|(_, client)| client));
        for number in &ready {
            if let Some(client) = clients.get(number) {
                timers.extend(client.work(&mut afterwards).map(|due| (due, *number)));
            }
        }
        for (slot, result) in afterwards.results.drain(..) {
            slot.end(result);
        }
        // Many callers have made their next calls meanwhile, so that these need few writes.
        for client in afterwards.senders.drain(..) {
            client.lock().send();
        }
    }
}
