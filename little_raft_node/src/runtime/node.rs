//! The handle of a running node.

use super::apply_thread::ApplyQueue;
use super::event_loop::{Disk, Input, Inputs};
use crate::client::{Client, Connect};
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::fsm::service::Service;
use crate::fsm::shared::Shared;
use crate::net::tls::Tls;
use crate::proto::status::NodeStatus;
use crate::server::io::Event;
use crate::storage::files::{spawn, write_file};
use crate::storage::snapshots::Snapshots;
use std::any::Any;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Instant;

/// A running node of a cluster that replicates a state of type `S`.
///
/// It stops when it is dropped; [`stop`](Self::stop) also waits until it has stopped.
#[derive(Debug)]
pub struct Node<S> {
    pub(super) config: Config,
    pub(super) tls: Option<Tls>,
    pub(super) address: String,
    pub(super) inputs: Inputs,
    pub(super) status: Arc<Mutex<NodeStatus>>,
    pub(super) shared: Shared,
    pub(super) thread: Option<JoinHandle<(Result<(), Error>, Disk)>>,
    pub(super) apply_thread: Option<JoinHandle<()>>,
    pub(super) apply: ApplyQueue,
    pub(super) snapshots: Snapshots,
    pub(super) service: PhantomData<fn() -> S>,
}

impl<S: Service> Node<S> {
    /// A client of the cluster that calls this node first.
    pub fn client(&self) -> S::Client {
        let Config { cluster, seeds, client_secret, .. } = self.config.clone();
        let mut addresses = vec![self.address.clone()];
        // The other nodes do not accept the secret.
        if client_secret.is_none() {
            addresses.extend(seeds.into_values());
        }
        let secret = client_secret.unwrap_or_default();
        S::Client::with(Client::connect_to(Some(cluster), self.tls.clone(), secret, addresses))
    }

    /// The status of the node and of its cluster, as this node saw it some 20 ms ago. So it may not show a change of the
    /// members yet that has just ended.
    pub fn status(&self) -> NodeStatus {
        self.status.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    /// A local read: looks at the state of this node, without the network. It may be older than
    /// that of the cluster, but never older than one that this node has shown, even before a
    /// restart. So after a start, this may wait until the state [is current](NodeStatus::is_current).
    ///
    /// # Errors
    /// If the node has stopped, if the state is not current within 3 seconds, or if the function
    /// panics.
    pub fn read<R: Send + 'static>(
        &self, look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        self.wait_until_current()?;
        let result = self.apply.run(move |fsm| {
            catch_unwind(AssertUnwindSafe(|| fsm.state().downcast_ref().map(look))).ok().flatten()
        });
        let result = result.recv().map_err(|_| stopped())?;
        result.ok_or_else(|| Error::new(ErrorKind::Panicked, "the function has panicked"))
    }

    fn wait_until_current(&self) -> Result<(), Error> {
        let end = Instant::now() + self.config.timeouts.request;
        // The state of a node that has stopped is old, and may be wrong.
        while self.is_running() {
            if self.shared.is_current() {
                return Ok(());
            }
            if Instant::now() > end {
                let text = "the state of this node has not caught up since its start: try again \
                            when it is loaded, and a node leads";
                return Err(Error::new(ErrorKind::NotCurrent, text));
            }
            thread::sleep(self.config.timeouts.min_backoff);
        }
        Err(stopped())
    }

    /// Shows the state of this node to a function, as soon as it [is current](NodeStatus::is_current) and after each change, until the function returns
    /// [`ControlFlow::Break`]. When many calls arrive at once, they are one change.
    ///
    /// Calls wait while the function runs, so it should only note what is new, or send it to a channel.
    ///
    /// ```no_run
    /// # use little_raft_node::{Node, replicated};
    /// # use std::ops::ControlFlow;
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Queue { jobs: Vec<String> }
    /// # #[replicated]
    /// # impl Queue {}
    /// # fn example(node: Node<Queue>) {
    /// let (sender, lengths) = std::sync::mpsc::channel();
    /// node.watch(move |queue| match sender.send(queue.jobs.len()) {
    ///     Ok(()) => ControlFlow::Continue(()),
    ///     // The receiver is gone.
    ///     Err(_) => ControlFlow::Break(()),
    /// });
    /// for length in lengths {
    ///     println!("{length} jobs are waiting");
    /// }
    /// # }
    /// ```
    pub fn watch(&self, mut look: impl FnMut(&S) -> ControlFlow<()> + Send + 'static) {
        let look = move |state: &dyn Any| match state.downcast_ref::<S>() {
            Some(state) => look(state),
            None => ControlFlow::Break(()),
        };
        self.apply.run(|fsm| fsm.watch(Box::new(look)));
    }

    /// Writes a backup of the state of this node to a file, while the node goes on. A new cluster can
    /// begin with it, see [`restore`](crate::NodeBuilder::restore). The file appears when it is complete.
    ///
    /// The state may be a little older than that of the cluster. [`Client::backup`] has the latest one.
    ///
    /// # Errors
    /// If the node has stopped, or the file cannot be written.
    pub fn backup(&self, path: impl AsRef<Path>) -> io::Result<()> {
        write_file(path.as_ref(), |to| self.write_backup(to))
    }

    /// Like [`backup`](Self::backup), but writes to anything.
    ///
    /// # Errors
    /// If the node has stopped, or something cannot be written.
    pub fn write_backup(&self, to: &mut dyn Write) -> io::Result<()> {
        if !self.is_running() {
            return Err(stopped().into());
        }
        let name = format!("{:016x}.backup", rand::random::<u64>());
        // To serialize a state needs a thread with a large stack.
        let apply = self.apply.clone();
        let snapshots = self.snapshots.clone();
        let file = name.clone();
        let write = move || apply.write_state(|_, state| snapshots.write_backup(&file, state)).0;
        spawn("backup", write)?
            .join()
            .map_err(|_| io::Error::other("the backup has panicked"))??;
        let copied = self.snapshots.copy(&name, to);
        self.snapshots.delete(&name);
        copied
    }

    /// Where the node listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether the node runs. If it does not, [`wait`](Self::wait) says why.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Waits until the node ends by itself, for programs that have nothing else to do. Clients of
    /// [`client`](Self::client) go on working meanwhile.
    ///
    /// # Errors
    /// Why it has ended, such as a full disk.
    pub fn wait(mut self) -> Result<(), Error> {
        self.join()
    }

    /// Stops the node. If it leads, it hands the leadership over first.
    ///
    /// This waits for a method or a watcher that is running, and for a snapshot that is being
    /// written, so do not call it in one of them. Afterwards no code of the state runs, and the
    /// data directory may be opened again.
    ///
    /// # Errors
    /// If the node had already stopped because of an error, such as a full disk.
    pub fn stop(self) -> Result<(), Error> {
        self.end(Input::Event(Event::Shutdown))
    }

    /// Stops the node at once, without handing anything over: like a crash, for tests. It waits for
    /// the same threads as [`stop`](Self::stop).
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    pub fn halt(self) -> Result<(), Error> {
        self.end(Input::Halt)
    }

    /// Stops the node of a process that is about to exit, which a hanging method must not prevent.
    pub(crate) fn stop_before_exit(mut self) -> Result<(), Error> {
        self.apply_thread = None;
        self.stop()
    }

    fn end(mut self, how: Input) -> Result<(), Error> {
        self.inputs.send(how);
        self.join()
    }

    fn join(&mut self) -> Result<(), Error> {
        let ended = self.thread.take().map(JoinHandle::join);
        self.apply.stop();
        let Some(Ok((result, disk))) = ended else {
            return Err(Error::new(
                ErrorKind::Panicked,
                "the node has panicked: please report this",
            ));
        };
        match self.apply_thread.take() {
            Some(apply_thread) => drop((apply_thread.join(), disk)),
            None => disk.abandon_captures(),
        }
        result
    }
}

fn stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the node has stopped: `Node::wait` says why")
}

impl<S> Drop for Node<S> {
    fn drop(&mut self) {
        self.inputs.event(Event::Shutdown);
    }
}
