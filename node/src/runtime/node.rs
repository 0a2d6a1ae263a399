//! The public handle to a running node.

use super::apply_thread::ApplyQueue;
use super::event_loop::{Input, Inputs, Published};
use super::observed::{Observed, try_fulfil};
use super::offline::with_large_stack;
use super::pending::{Pending, pending, stopped};
use super::threads::is_node_thread;
use crate::client::{Bootstrap, Call, Client, Connect};
use crate::net::pipe::PipeDialer;
use crate::storage::files::replace_shared_file;
use crate::storage::snapshots::write_copy;
use little_raft_node_logic::config::NodeID;
use little_raft_node_logic::error::{Error, ErrorKind};
use little_raft_node_logic::fsm::service::Service;
use little_raft_node_logic::fsm::shared::DiskCounters;
use little_raft_node_logic::fsm::tasks::InProcessRead;
use little_raft_node_logic::proto::message::Consistency;
use little_raft_node_logic::proto::status::NodeStatus;
use little_raft_node_logic::proto::status::in_bytes;
use little_raft_node_logic::server::io::Event;
use std::any::Any;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A running node of a cluster that replicates a state of type `S`.
///
/// Clones refer to the same node. The methods that return a [`Pending`] never block, so you can use
/// them from plain threads and from any async runtime.
///
/// Dropping the last handle [stops](Self::stop) the node, and blocks until its data directory and
/// its port are free again. In async code, await [`shutdown`](Self::shutdown) first. The drop does
/// not wait in situations where it might never finish: on one of a node's own threads (such as in a
/// watcher), while the node is [stuck](NodeStatus::stuck_in), or during a panic. It does wait for a
/// method that is still running and has not been reported as stuck yet, however long that takes.
///
/// ```
/// use little_raft_node::{Consistency, Node, replicated};
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Counter {
///     value: u64,
/// }
///
/// #[replicated]
/// impl Counter {
///     pub fn add(&mut self, amount: u64) -> u64 {
///         self.value += amount;
///         self.value
///     }
/// }
///
/// // A cluster of one node, on any free port. See `NodeBuilder` for a real one.
/// let dir = tempfile::tempdir()?;
/// let node = Node::<Counter>::open(dir.path()).member(1, [(1, "127.0.0.1:0")]).bootstrap().start()?;
///
/// // Writes go through a client. Reads can also look at this node's state directly.
/// assert_eq!(node.client().add(2).wait()?, 2);
/// assert_eq!(node.read_with(Consistency::Local, |counter| counter.value).wait()?, 2);
/// node.stop()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Node<S> {
    pub(super) inner: Arc<Inner>,
    pub(super) service: PhantomData<fn() -> S>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) address: String,
    /// Connects the clients of [`Node::client`].
    pub(super) pipes: PipeDialer,
    pub(super) inputs: Inputs,
    pub(super) published: Arc<Observed<Published>>,
    pub(super) apply: ApplyQueue,
    pub(super) disk: DiskCounters,
}

impl Inner {
    fn backup(&self, path: PathBuf) -> Result<(), Error> {
        let apply = self.apply.clone();
        let counters = self.disk.clone();
        info!("writing a backup");
        // The file may well be on the same disk as the data directory, so respect the reserve.
        let written = with_large_stack(move || {
            Ok(replace_shared_file(&path, |own| write_copy(own, &counters, || apply.capture()))?)
        })?;
        info!("wrote a backup of {}", in_bytes(written.size));
        Ok(())
    }
}

/// The current term and its leader, as one node sees them.
///
/// A leader that is partitioned or paused only learns later that it has been deposed, so **two
/// nodes can both believe that they are the leader**, in different terms. Use the term as a fencing
/// token, as the [guide](crate::guide::leader) explains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The current term. It never decreases.
    pub term: usize,
    /// The leader of that term, if this node knows it.
    pub leader: Option<NodeID>,
}

impl<S: Service> Node<S> {
    /// Creates a new client with a session of its own. It talks to this node in memory, and the
    /// node forwards anything that it cannot answer itself to the leader. The client therefore
    /// needs no port and no certificate, but it only works while this node is running and can reach
    /// the leader. For a client that fails over to other nodes, use [`Client::connect`].
    pub fn client(&self) -> S::Client
    where
        S::Client: Connect,
    {
        S::Client::with(Client::in_process(self.inner.pipes.clone()))
    }

    /// Creates a cluster, with this node as its founder. See [`Client::bootstrap`].
    pub fn bootstrap(&self, bootstrap: Bootstrap) -> Call<()> {
        Client::in_process(self.inner.pipes.clone()).bootstrap(bootstrap)
    }

    /// Returns the status of the node and its cluster. The leader and the members are up to date,
    /// and everything else is at most 20 ms old.
    ///
    /// That does not hold while something blocks the node's event loop, such as your logger. After
    /// about four seconds of that, the status has no leader, and says that the node is
    /// [stuck](NodeStatus::stuck_in).
    pub fn status(&self) -> NodeStatus {
        self.inner.published.look(|published| published.current().into_owned())
    }

    /// The address that the node listens on or, if it has no port, its address in the list of
    /// members.
    pub fn address(&self) -> &str {
        &self.inner.address
    }

    /// Returns the current term and leader.
    pub fn leadership(&self) -> Leadership {
        let NodeStatus { term, leader, .. } = self.status();
        Leadership { term, leader }
    }

    /// Resolves with the term when this node becomes the leader, or immediately if it already is.
    pub fn elected(&self) -> Pending<usize> {
        self.when(|status| (status.leader == Some(status.id)).then_some(status.term))
    }

    /// Resolves when this node learns that it is not the leader of `term`.
    pub fn deposed(&self, term: usize) -> Pending<()> {
        self.when(move |status| {
            (status.term != term || status.leader != Some(status.id)).then_some(())
        })
    }

    fn when<R: Send + 'static>(
        &self, look: impl Fn(&NodeStatus) -> Option<R> + Send + 'static,
    ) -> Pending<R> {
        self.inner.published.when(move |published| match published.result {
            Some(_) => Some(Err(stopped())),
            None => look(&published.current()).map(Ok),
        })
    }

    /// A blocking [stale](Consistency::Stale) read. This is short for
    /// `read_with(Consistency::Stale, look).wait()`.
    ///
    /// # Errors
    /// See [`read_with`](Self::read_with).
    pub fn read_stale<R: Send + 'static>(
        &self, look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        self.read_with(Consistency::Stale, look).wait()
    }

    /// Runs `look` on this node's state as soon as the state is fresh enough for `consistency`, and
    /// resolves with the result. The state is never older than one that this node has shown before,
    /// even across a restart. Other calls have to wait while `look` runs.
    ///
    /// Fails with [`ErrorKind::NotCurrent`] if the state is not fresh enough within 3 seconds, if
    /// the node is stuck, or if you ask for [`Consistency::Leader`] on a node that is not the
    /// leader. Fails with [`ErrorKind::Panicked`] if `look` panics.
    pub fn read_with<R: Send + 'static>(
        &self, consistency: Consistency, look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Pending<R> {
        let (promise, pending) = pending();
        let read = InProcessRead::new(move |state| {
            let _ = promise.send(state.and_then(|state| show(state, look)));
        });
        self.inner.inputs.event(Event::Read { consistency, read });
        pending
    }

    /// Resolves with the first `Some` that `look` returns. As with [`watch`](Self::watch), `look`
    /// runs on the apply thread, once when the state is current and again after every change. Fails
    /// with [`ErrorKind::Panicked`] if `look` panics.
    pub fn read_when<R: Send + 'static>(
        &self, mut look: impl FnMut(&S) -> Option<R> + Send + 'static,
    ) -> Pending<R> {
        let (promise, pending) = pending();
        let mut promise = Some(promise);
        self.watch(move |state| {
            let is_over = try_fulfil(&mut promise, || show(state, &mut look).transpose());
            if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        pending
    }

    /// Calls `look` with this node's state as soon as it [is current](NodeStatus::is_current), and
    /// again after every change, until `look` returns [`ControlFlow::Break`]. Calls that arrive
    /// together may count as a single change.
    ///
    /// This method does not block. Other calls have to wait while `look` runs, though, so it should
    /// only take note of what is new or send it to a channel. See the [guide](crate::guide::reads).
    pub fn watch(&self, mut look: impl FnMut(&S) -> ControlFlow<()> + Send + 'static) {
        let look = move |state: &dyn Any| match state.downcast_ref::<S>() {
            Some(state) => look(state),
            None => ControlFlow::Break(()),
        };
        self.inner.apply.run(|fsm| fsm.watch(Box::new(look)));
    }

    /// Writes a backup of this node's state to a file while the node keeps running. To restore it,
    /// see [`Bootstrap::from_backup`].
    ///
    /// This blocks, and the state may be stale. [`Client::backup`] does not block, and gets the
    /// latest state.
    ///
    /// # Errors
    /// If [`read_stale`](Self::read_stale) would fail, or if the file cannot be written.
    pub fn backup(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        // This empty read waits until the state is current, so that we don't back up one that is
        // still being replayed.
        self.read_stale(|_| ())?;
        self.inner.backup(path.as_ref().to_path_buf())
    }
}

impl<S> Node<S> {
    /// Whether the node is running. If it is not, [`stopped`](Self::stopped) tells you why.
    pub fn is_running(&self) -> bool {
        self.inner.published.look(|published| published.result.is_none())
    }

    /// Resolves when the node stops. If it stopped because of an error, such as a full disk, this
    /// fails with that error. One of your methods may still be running at that point.
    pub fn stopped(&self) -> Pending<()> {
        self.inner.published.when(|published| published.result.clone())
    }

    /// Stops the node, after handing over the leadership if it has it. Resolves with the same
    /// result as [`stopped`](Self::stopped), but only once all of the node's threads have finished.
    /// By then none of your methods is running, and you can open the data directory again.
    pub fn shutdown(&self) -> Pending<()> {
        self.end(Input::Event(Event::Shutdown))
    }

    /// Short for `shutdown().wait()`. Don't call this from a replicated method or a watcher,
    /// because it would wait for itself.
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    pub fn stop(&self) -> Result<(), Error> {
        self.shutdown().wait()
    }

    /// Like [`shutdown`](Self::shutdown), but without handing over the leadership.
    pub(crate) fn stop_abruptly(&self) -> Pending<()> {
        self.end(Input::Halt)
    }

    fn end(&self, how: Input) -> Pending<()> {
        self.inner.inputs.send(how);
        self.inner.published.when(|published| match published.threads_have_ended {
            true => published.result.clone(),
            false => None,
        })
    }
}

/// Runs a user's function on the state, turning a panic into an error.
fn show<S: Service, R>(state: &dyn Any, look: impl FnOnce(&S) -> R) -> Result<R, Error> {
    let result = catch_unwind(AssertUnwindSafe(|| state.downcast_ref().map(look)));
    result.ok().flatten().ok_or_else(|| Error::new(ErrorKind::Panicked, "the function panicked"))
}

impl<S> Clone for Node<S> {
    fn clone(&self) -> Node<S> {
        Node { inner: self.inner.clone(), service: PhantomData }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.inputs.event(Event::Shutdown);
        if is_node_thread() || std::thread::panicking() {
            return;
        }
        let is_over =
            |node: &Published| node.threads_have_ended || node.current().stuck_in.is_some();
        let _ = self.published.when(move |node| is_over(node).then_some(Ok(()))).wait();
    }
}
