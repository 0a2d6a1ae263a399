//! The handle of a running node.

use super::apply_thread::ApplyQueue;
use super::event_loop::{Input, Inputs, Published};
use super::observed::{Observed, keep};
use super::offline::with_large_stack;
use super::pending::{Pending, pending, stopped};
use crate::client::{Bootstrap, Call, Client, Connect};
use crate::net::pipe::PipeDialer;
use crate::storage::files::is_node_thread;
use crate::storage::snapshots::write_copy;
use little_raft_logic::config::NodeID;
use little_raft_logic::error::{Error, ErrorKind};
use little_raft_logic::fsm::service::Service;
use little_raft_logic::fsm::shared::DiskCounters;
use little_raft_logic::fsm::tasks::InProcessRead;
use little_raft_logic::proto::message::Consistency;
use little_raft_logic::proto::status::NodeStatus;
use little_raft_logic::proto::status::in_bytes;
use little_raft_logic::server::io::Event;
use std::any::Any;
use std::io;
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A running node of a cluster that replicates a state of type `S`.
///
/// Clones are handles of the same node. Methods that return a [`Pending`] never block, so they suit
/// threads and any async runtime.
///
/// Dropping the last handle [stops](Self::stop) the node, and blocks until its data directory and
/// its port are free again. In async code, await [`shutdown`](Self::shutdown) first. The drop does
/// not wait if that might be forever: on a node's own thread, such as in a watcher, while the node
/// is [stuck](NodeStatus::stuck_in), or during a panic.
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
    fn backup(&self, path: PathBuf) -> io::Result<()> {
        let apply = self.apply.clone();
        let counters = self.disk.clone();
        info!("writing a backup");
        // The file may well be on the disk of the data directory, so the reserve applies.
        let written =
            with_large_stack(move || Ok(write_copy(&path, &counters, || apply.capture())?))?;
        info!("wrote a backup of {}", in_bytes(written.size));
        Ok(())
    }
}

/// Who leads which term, as one node sees it.
///
/// A leader that is partitioned or paused learns late that it is deposed. So **two nodes can
/// believe that they lead**, in different terms. Use the term as a fencing token: see the
/// [guide](crate::guide::leader).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term. It never goes back.
    pub term: usize,
    /// The node that leads it, if that is known.
    pub leader: Option<NodeID>,
}

impl Leadership {
    fn of(status: &NodeStatus) -> Leadership {
        Leadership { term: status.term, leader: status.leader }
    }
}

impl<S: Service> Node<S> {
    /// A new client of the cluster, with a session of its own. It talks to this node through memory,
    /// and the node forwards to the leader what it cannot answer itself. So it needs no port and no
    /// certificate, but it only works while this node runs and can reach the leader. For a client
    /// that fails over to other nodes, use [`Client::connect`].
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

    /// The status of the node and of its cluster. Leader and members are up to date, and the rest
    /// is up to 20 ms old.
    pub fn status(&self) -> NodeStatus {
        self.inner.published.get().status
    }

    /// Where the node listens. If it opens no port, this is its address in the list of members.
    pub fn address(&self) -> &str {
        &self.inner.address
    }

    /// Who leads at the moment.
    pub fn leadership(&self) -> Leadership {
        Leadership::of(&self.status())
    }

    /// Ends when the leadership is another one than `seen`, with the new one.
    pub fn next_leadership(&self, seen: Leadership) -> Pending<Leadership> {
        self.when(move |status| Some(Leadership::of(status)).filter(|now| *now != seen))
    }

    /// Ends when this node leads, at once if it does now. Returns the term.
    pub fn elected(&self) -> Pending<usize> {
        self.when(|status| (status.leader == Some(status.id)).then_some(status.term))
    }

    /// Ends when this node knows that it does not lead this term.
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
            None => look(&published.status).map(Ok),
        })
    }

    /// A [stale](Consistency::Stale) read that blocks: `read_with(Consistency::Stale,
    /// look).wait()`.
    ///
    /// # Errors
    /// See [`read_with`](Self::read_with).
    pub fn read<R: Send + 'static>(
        &self, look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<R, Error> {
        self.read_with(Consistency::Stale, look).wait()
    }

    /// Looks at the state of this node, as soon as that is new enough. It is never older than one
    /// that this node has shown, even before a restart. Calls wait while the function runs.
    ///
    /// The error is [`ErrorKind::NotCurrent`] if the state is not new enough within 3 seconds, if
    /// the node is stuck, or with [`Consistency::Leader`] if it does not lead. It is
    /// [`ErrorKind::Panicked`] if the function panics.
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

    /// Ends when a function finds something in the state of this node. It is called like that of
    /// [`watch`](Self::watch). The error is [`ErrorKind::Panicked`] if it panics.
    pub fn read_when<R: Send + 'static>(
        &self, mut look: impl FnMut(&S) -> Option<R> + Send + 'static,
    ) -> Pending<R> {
        let (promise, pending) = pending();
        let mut promise = Some(promise);
        self.watch(move |state| {
            let is_over = keep(&mut promise, || show(state, &mut look).transpose());
            if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        pending
    }

    /// Shows the state of this node to a function, as soon as it
    /// [is current](NodeStatus::is_current) and after each change, until the function returns
    /// [`ControlFlow::Break`]. When many calls arrive at once, they are one change.
    ///
    /// This does not block. But calls wait while the function runs, so it should only note what is
    /// new, or send it to a channel. See the [guide](crate::guide::reads).
    pub fn watch(&self, mut look: impl FnMut(&S) -> ControlFlow<()> + Send + 'static) {
        let look = move |state: &dyn Any| match state.downcast_ref::<S>() {
            Some(state) => look(state),
            None => ControlFlow::Break(()),
        };
        self.inner.apply.run(|fsm| {
            fsm.watch(Box::new(look));
            Ok(())
        });
    }

    /// Writes a backup of the state of this node to a file, while the node goes on. A new cluster
    /// can begin with it, see [`Bootstrap::from_backup`]. This blocks, and the state
    /// may be stale. [`Client::backup`] does not, and has the latest one.
    ///
    /// # Errors
    /// Those of [`read`](Self::read), and if the file cannot be written.
    pub fn backup(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.read(|_| ())?;
        self.inner.backup(path.as_ref().to_path_buf())
    }
}

impl<S> Node<S> {
    /// Whether the node runs. If it does not, [`stopped`](Self::stopped) says why.
    pub fn is_running(&self) -> bool {
        self.inner.published.get().result.is_none()
    }

    /// Ends when the node has stopped, with the reason as its error if that is one, such as a full
    /// disk. A method of the state may still be running.
    pub fn stopped(&self) -> Pending<()> {
        self.inner.published.when(|published| published.result.clone())
    }

    /// Stops the node. If it leads, it transfers the leadership first. The result is that of
    /// [`stopped`](Self::stopped), and comes when all threads of the node have ended: no code of
    /// the state runs any more, and the data directory may be opened again.
    pub fn shutdown(&self) -> Pending<()> {
        self.end(Input::Event(Event::Shutdown))
    }

    /// `shutdown().wait()`. Do not call it in a method or a watcher, for which it would wait.
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    pub fn stop(&self) -> Result<(), Error> {
        self.shutdown().wait()
    }

    /// Like [`stop`](Self::stop), but at once and without a transfer: a crash, for tests.
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    pub fn halt(&self) -> Result<(), Error> {
        self.end(Input::Halt).wait()
    }

    fn end(&self, how: Input) -> Pending<()> {
        self.inner.inputs.send(how);
        self.inner.published.when(|published| match published.threads_have_ended {
            true => published.result.clone(),
            false => None,
        })
    }
}

/// Shows the state to a function of the user.
fn show<S: Service, R>(state: &dyn Any, look: impl FnOnce(&S) -> R) -> Result<R, Error> {
    let result = catch_unwind(AssertUnwindSafe(|| state.downcast_ref().map(look)));
    result
        .ok()
        .flatten()
        .ok_or_else(|| Error::new(ErrorKind::Panicked, "the function has panicked"))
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
        let is_over = |node: &Published| node.threads_have_ended || node.status.stuck_in.is_some();
        let _ = self.published.when(move |node| is_over(node).then_some(Ok(()))).wait();
    }
}
