//! The two kinds of state: one that lives in memory and is snapshotted by the node, and one that
//! stores its own data on disk.

use crate::codec::structure::Between;
use crate::codec::values::{read_state, state_digest, unserializable, write_state};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// An in-memory state that can be written out and loaded again. This is already implemented for
/// every type that implements `Clone`, `Default` and serde's `Serialize` and `Deserialize`.
///
/// Users never see this trait. Our tests and the simulator implement it to inject faults.
pub trait InMemory: Send + 'static {
    /// Creates the initial state of a new cluster.
    fn create() -> Self
    where
        Self: Sized;

    /// See [`Durable::restored`].
    fn restored(&mut self) {}

    /// Captures the current state, and returns a function that writes it out. That function runs on
    /// another thread while the state keeps changing.
    fn capture(&self) -> Capture;

    /// Captures the state as RON. The node falls back to this if [`try_load`](Self::try_load)
    /// rejects the MessagePack. If your type only has one format, keep the default.
    #[doc(hidden)]
    fn capture_as_ron(&self) -> Capture {
        self.capture()
    }

    /// Loads a state that [`capture`](Self::capture) has written.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn load(from: &mut dyn Read) -> io::Result<Self>
    where
        Self: Sized;

    /// Checks that a state that was just written can be loaded. The node only relies on a snapshot,
    /// and compacts its log, after this has succeeded. By default, this loads a second copy of the
    /// state and drops it again.
    ///
    /// # Errors
    /// If it cannot be loaded, or comes back changed.
    fn try_load(from: &mut dyn Read) -> io::Result<()>
    where
        Self: Sized,
    {
        Self::load(from).map(drop)
    }

    /// Makes a copy of the state, for running a slow query alongside the writes or for trying a
    /// migration. By default, this captures the state and loads it again.
    ///
    /// # Errors
    /// If no copy can be made. The node then refuses the query or aborts the migration.
    fn view(&self) -> io::Result<Self>
    where
        Self: Sized,
    {
        let mut bytes = Vec::new();
        self.capture()(&mut bytes)?;
        Self::load(&mut &bytes[..])
    }

    /// A hash that is the same for equal states, and almost always different otherwise. If there is
    /// none, `little_raft_node_simulator::check` compares the bytes that [`capture`](Self::capture)
    /// writes.
    fn digest(&self) -> Option<u64> {
        None
    }
}

/// A function that writes out a captured state.
pub type Capture = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

impl<S: Clone + Default + Serialize + DeserializeOwned + Send + 'static> InMemory for S {
    fn create() -> S {
        S::default()
    }

    fn capture(&self) -> Capture {
        let state = self.clone();
        Box::new(move |to| write_state(&state, false, to))
    }

    fn capture_as_ron(&self) -> Capture {
        // Check the depth first, because cloning a very deeply nested state would overflow the
        // stack.
        if let Ok(Err(error)) =
            catch_unwind(AssertUnwindSafe(|| state_digest(self, Between::SameProgram)))
        {
            return Box::new(|_| Err(unserializable(error)));
        }
        let state = self.clone();
        Box::new(move |to| write_state(&state, true, to))
    }

    fn load(from: &mut dyn Read) -> io::Result<S> {
        let (state, lost_fields) = read_state(from, false)?;
        for field in lost_fields {
            warn!(
                "the snapshot has a field {field} that this version of the program lacks, so this \
                 node is dropping its contents. If a newer version wrote the snapshot, stop the \
                 node and run that version instead"
            );
        }
        Ok(state)
    }

    fn try_load(from: &mut dyn Read) -> io::Result<()> {
        read_state::<S>(from, true).map(drop)
    }

    fn view(&self) -> io::Result<S> {
        Ok(self.clone())
    }

    fn digest(&self) -> Option<u64> {
        state_digest(self, Between::SameProgram).ok()
    }
}

/// The result of an operation on a store, which can fail with any error type.
pub type StoreResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The node's own records, which hold the sessions, the idempotency keys and the position in the
/// log. Treat the keys and values as opaque bytes.
pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// A function that writes out a view of a [`Durable`] state. It runs on another thread.
pub type Export = Box<dyn FnOnce(&mut dyn Write) -> StoreResult<()> + Send>;

/// A state that stores its own data in a directory, and so can be larger than memory. Mark its
/// methods with `#[replicated(durable)]`. The guide (`guide::on_disk`) has an example. For SQLite,
/// the `little_raft_node_sqlite` package implements this trait for you.
///
/// The contract is that **only a checkpoint makes changes durable.** After a crash, or after the
/// state has been dropped, [`open`](Self::open) must return it exactly as of the last checkpoint,
/// because the node replays its log from there. With most stores, the way to do that is to keep one
/// transaction open from each checkpoint to the next.
///
/// If `open`, `records`, `checkpoint` or `import` fails, this node stops and nothing is lost. To
/// get the same effect in your own methods, use [`OrStop`](crate::fsm::context::OrStop), but only
/// for errors that concern this machine.
#[allow(clippy::missing_errors_doc)]
pub trait Durable: Sized + Send + 'static {
    /// Opens the state in a directory that it has to itself. If the directory is empty, create a
    /// new state.
    fn open(dir: &Path) -> StoreResult<Self>;

    /// Returns all of the node's records, as of the last checkpoint.
    fn records(&self) -> StoreResult<Records>;

    /// Inserts or replaces the node's `changed` records and deletes the `removed` ones. Then it
    /// makes that durable, in one atomic step together with everything that your methods have
    /// changed. The node calls this once a second while there are writes, and other calls wait in
    /// the meantime.
    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()>;

    /// Takes a consistent view of the state for a peer or a backup. This is called right after a
    /// checkpoint. The returned function streams the view, without the node's records, while the
    /// state keeps changing.
    fn export(&self) -> StoreResult<Export>;

    /// Reads the output of [`export`](Self::export) into a new state. The node takes a checkpoint
    /// afterwards.
    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()>;

    /// Discards all changes since the last checkpoint. You only need this if you have a migration,
    /// because the leader does a trial run of it first and then has to undo that.
    fn roll_back(&mut self) -> StoreResult<()> {
        Err("the state does not implement `Durable::roll_back`".into())
    }

    /// Returns a frozen view of the current state. This is called right after a checkpoint, and you
    /// only need it if your queries [yield](crate::fsm::context::should_yield). The node calls one
    /// `&self` method on the view, on another thread, and then drops it. An error only fails that
    /// query, and does not stop the node.
    fn view(&self) -> StoreResult<Self> {
        Err("the state does not implement `Durable::view`".into())
    }

    /// Called when a new cluster takes this state over, from a backup or in place. This must be
    /// deterministic. Here, [`now`](crate::fsm::context::now) is the time of its last entry.
    fn restored(&mut self) {}

    /// A hash that is the same for equal states, and almost always different otherwise. If there is
    /// none, `little_raft_node_simulator::check` compares exports, so equal states must export the
    /// same bytes.
    fn digest(&self) -> Option<u64> {
        None
    }

    /// Names the software that executes the calls, such as `"SQLite 3.55.0"`, if another version of
    /// it could return different results. Nodes with different engines warn about that in their
    /// logs and their status. They keep working, because every upgrade has to pass through such a
    /// mix.
    fn engine() -> Option<&'static str> {
        None
    }

    /// Turns the output of [`export`](Self::export) into a new `file` that the store's own tools
    /// can open. This implements the `unpack` command.
    fn unpack(_export: &mut dyn Read, _file: &Path) -> StoreResult<()> {
        Err(NO_PLAIN_FILES.into())
    }

    /// Fills a new state with the data from a `file` that the store's own tools wrote, and returns
    /// the cluster version that this data belongs to. This implements the `pack` command.
    fn adopt(&mut self, _file: &Path) -> StoreResult<u32> {
        Err(NO_PLAIN_FILES.into())
    }
}

const NO_PLAIN_FILES: &str = "the state of this program has no file format other than its backups";

/// The operations that a node needs on either kind of state. An in-memory state ignores its
/// directory.
#[doc(hidden)]
#[allow(missing_docs, clippy::type_complexity)] // See the two traits.
pub struct Kind<S> {
    pub is_durable: bool,
    pub open: fn(&Path) -> io::Result<S>,
    pub records: fn(&S) -> io::Result<Records>,
    pub checkpoint: fn(&mut S, &Records, &[Vec<u8>]) -> io::Result<()>,
    /// The `bool` asks for RON.
    pub capture: fn(&S, bool) -> Capture,
    pub load: fn(&Path, &mut dyn Read) -> io::Result<S>,
    pub try_load: fn(&mut dyn Read) -> io::Result<()>,
    pub view: fn(&S) -> io::Result<S>,
    /// `None` for an in-memory state, where we try a migration on a view instead.
    pub roll_back: Option<fn(&mut S) -> io::Result<()>>,
    pub restored: fn(&mut S),
    pub digest: fn(&S) -> Option<u64>,
    pub engine: fn() -> Option<&'static str>,
    pub unpack: fn(&mut dyn Read, &Path) -> StoreResult<()>,
    pub adopt: fn(&mut S, &Path) -> StoreResult<u32>,
}

/// Anything that a node can store: an [`InMemory`] state, or a [`Durable`] state with
/// `#[replicated(durable)]`.
#[diagnostic::on_unimplemented(
    note = "derive `Clone`, `Default`, `Serialize` and `Deserialize`, or implement `Durable` and \
            write `#[replicated(durable)]`"
)]
pub trait Storable: Sized + Send + 'static {
    #[doc(hidden)]
    const KIND: Kind<Self>;
}

impl<S: InMemory> Storable for S {
    const KIND: Kind<S> = Kind {
        is_durable: false,
        open: |_| Ok(S::create()),
        records: |_| Ok(Records::new()),
        checkpoint: |_, _, _| Ok(()),
        capture: |state, as_ron| if as_ron { state.capture_as_ron() } else { state.capture() },
        load: |_, from| S::load(from),
        try_load: S::try_load,
        view: S::view,
        roll_back: None,
        restored: S::restored,
        digest: S::digest,
        engine: || None,
        unpack: |_, _| Err(NO_PLAIN_FILES.into()),
        adopt: |_, _| Err(NO_PLAIN_FILES.into()),
    };
}

impl<S: Durable> Kind<S> {
    /// For `#[replicated(durable)]`.
    pub const DURABLE: Kind<S> = Kind {
        is_durable: true,
        open: |dir| S::open(dir).map_err(io::Error::other),
        records: |state| state.records().map_err(io::Error::other),
        checkpoint: |state, changed, removed| {
            state.checkpoint(changed, removed).map_err(io::Error::other)
        },
        capture: |state, _| {
            let export = state.export();
            Box::new(|to| export.and_then(|export| export(to)).map_err(io::Error::other))
        },
        load: |dir, from| {
            let mut state = S::open(dir).map_err(io::Error::other)?;
            state.import(from).map_err(io::Error::other)?;
            Ok(state)
        },
        // A trial import would take too long. We still verify the file's checksum.
        try_load: |_| Ok(()),
        view: |state| state.view().map_err(io::Error::other),
        roll_back: Some(|state| state.roll_back().map_err(io::Error::other)),
        restored: S::restored,
        digest: S::digest,
        engine: S::engine,
        unpack: S::unpack,
        adopt: S::adopt,
    };
}
