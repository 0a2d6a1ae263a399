//! The handle of a running node.

use crate::client::{Client, Connect};
use crate::server::inputs::{Input, Inputs};
use crate::server::settings::Settings;
use crate::state::applier::ApplyThread;
use crate::state::files::write_file;
use crate::state::service::Service;
use crate::state::snapshots::Snapshots;
use crate::state::tasks::Task;
use crate::wire::status::NodeStatus;
use crossbeam_channel::{Sender, unbounded};
use std::any::Any;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// A running node of a cluster that replicates a state of type `S`.
///
/// It stops when it is dropped; [`stop`](Self::stop) also waits until it has stopped.
#[derive(Debug)]
pub struct Node<S> {
    pub(crate) settings: Settings,
    pub(crate) address: String,
    pub(crate) inputs: Inputs,
    pub(crate) status: Arc<Mutex<NodeStatus>>,
    pub(crate) thread: Option<JoinHandle<io::Result<()>>>,
    pub(crate) apply_thread: Option<ApplyThread>,
    pub(crate) applier: Sender<Task>,
    pub(crate) snapshots: Snapshots,
    pub(crate) service: PhantomData<fn() -> S>,
}

impl<S: Service> Node<S> {
    /// A client of the cluster that calls this node first.
    pub fn client(&self) -> S::Client {
        let mut addresses = vec![self.address.clone()];
        // The other nodes do not accept the password.
        if self.settings.client_password.is_none() {
            addresses.extend(self.settings.nodes.values().cloned());
        }
        let cluster = self.settings.cluster.clone();
        let tls = self.settings.tls.clone();
        let password = self.settings.client_password.clone().unwrap_or_default();
        S::Client::with(Client::connect_to(Some(cluster), tls, password, addresses))
    }

    /// The status of the node and of its cluster, as this node saw it some 20 ms ago. So it may not show a change of the
    /// members yet that has just ended.
    pub fn status(&self) -> NodeStatus {
        self.status.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    /// Looks at the state of this node. It may be a little older than that of the cluster, but nothing
    /// is sent over the network.
    ///
    /// # Errors
    /// If the node has stopped, or the function panicked.
    pub fn read<R: Send + 'static>(
        &self, look: impl FnOnce(&S) -> R + Send + 'static,
    ) -> io::Result<R> {
        self.check_running()?;
        let (sender, receiver) = unbounded();
        let look = move |state: &dyn Any| {
            if let Some(state) = state.downcast_ref::<S>() {
                let _ = sender.send(look(state));
            }
        };
        let _ = self.applier.send(Task::Look(Box::new(look)));
        receiver
            .recv()
            .map_err(|_| io::Error::other("the node has stopped, or the function panicked"))
    }

    /// Shows the state of this node to a function, now and after each change, until the function returns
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
        let _ = self.applier.send(Task::Watch(Box::new(look)));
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
        self.check_running()?;
        let (sender, receiver) = unbounded();
        let name = format!("{:016x}.backup", rand::random::<u64>());
        let done = Box::new(move |result| drop(sender.send(result)));
        let _ = self.applier.send(Task::Backup { name: name.clone(), done });
        receiver.recv().map_err(|_| io::Error::other("the node has stopped"))??;
        let copied = self.snapshots.copy_backup(&name, to);
        self.snapshots.delete(&name);
        copied
    }

    /// The state of a node that has stopped is old, and may be wrong.
    fn check_running(&self) -> io::Result<()> {
        if self.is_running() {
            return Ok(());
        }
        Err(io::Error::other("the node has stopped: `Node::wait` says why"))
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
    pub fn wait(mut self) -> io::Result<()> {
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
    pub fn stop(self) -> io::Result<()> {
        self.end(Input::Stop)
    }

    /// Stops the node at once, without handing anything over: like a crash, for tests. It waits for
    /// the same threads as [`stop`](Self::stop).
    ///
    /// # Errors
    /// If the node had already stopped because of an error.
    pub fn halt(self) -> io::Result<()> {
        self.end(Input::Halt)
    }

    /// Stops the node of a process that is about to exit, which a hanging method must not prevent.
    pub(crate) fn stop_before_exit(mut self) -> io::Result<()> {
        self.apply_thread = None;
        self.stop()
    }

    fn end(mut self, how: Input) -> io::Result<()> {
        self.inputs.send(how);
        self.join()
    }

    fn join(&mut self) -> io::Result<()> {
        let ended = self.thread.take().map(JoinHandle::join);
        if let Some(apply_thread) = self.apply_thread.take() {
            apply_thread.stop();
        }
        match ended {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(io::Error::other("the node panicked: please report this")),
            None => Ok(()),
        }
    }
}

impl<S> Drop for Node<S> {
    fn drop(&mut self) {
        self.inputs.send(Input::Stop);
    }
}
