//! How a client waits for another thread, in the systems that don't come with a way to do that.

use crate::Result;
use crossbeam_channel::{Receiver, Sender, bounded, never, select};

/// Whoever serves a call uses this to end it. Dropping it fails the call.
pub struct Caller(Sender<()>);

/// The client's end of a call.
pub struct Outcome(Receiver<()>);

pub fn new_call() -> (Caller, Outcome) {
    let (sender, receiver) = bounded(1);
    (Caller(sender), Outcome(receiver))
}

impl Caller {
    pub fn succeed(self) {
        // The client may have given up, because another of its calls failed.
        let _ = self.0.send(());
    }
}

impl Outcome {
    pub fn wait(self) -> Result<()> {
        receive(&self.0).ok_or_else(|| "the server dropped a call".into())
    }
}

/// Returns the next value, or `None` once all senders are gone.
///
/// Crossbeam's `recv` spins and yields before it sleeps, which would count against the system as
/// CPU time. A `select!` over two channels sleeps at once.
pub fn receive<V>(channel: &Receiver<V>) -> Option<V> {
    if let Ok(value) = channel.try_recv() {
        return Some(value);
    }
    select! {
        recv(channel) -> value => value.ok(),
        recv(never::<()>()) -> _ => None,
    }
}
