//! The two kinds of state: one in memory, which the node snapshots, and one that keeps its own
//! data.

use crate::codec::structure::Between;
use crate::codec::values::{read_state, state_digest, unserializable, write_state};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// A state in memory that can be serialized and loaded. Every type that implements `Clone`,
/// `Default` and serde's `Serialize` and `Deserialize` does this already.
///
/// Implement it yourself for a format of your own. For a state in a database, see [`Durable`].
pub trait State: Send + 'static {
    /// The state of a new cluster.
    fn create() -> Self
    where
        Self: Sized;

    /// A new cluster begins with this state, which comes from a backup. This must be deterministic.
    fn restored(&mut self) {}

    /// Captures the present state. The returned function writes it; it runs in a thread of its own,
    /// while the state goes on changing.
    fn capture(&self) -> Capture;

    /// Captures the state as RON. A node needs that if [`try_load`](Self::try_load) refuses the
    /// MessagePack. Types with one format do nothing.
    fn capture_as_ron(&self) -> Capture {
        self.capture()
    }

    /// Loads a state that [`capture`](Self::capture) has written.
    ///
    /// # Errors
    /// If it cannot be read.
    fn load(from: &mut dyn Read) -> io::Result<Self>
    where
        Self: Sized;

    /// Looks whether a state that was written can be loaded. Only then does a node rely on it, and
    /// compact its log. By default, this loads the state, beside the one that is in use, and drops
    /// it again.
    ///
    /// # Errors
    /// If it cannot be loaded, or comes back changed.
    fn try_load(from: &mut dyn Read) -> io::Result<()>
    where
        Self: Sized,
    {
        Self::load(from).map(drop)
    }

    /// A copy of the state, on which a slow query runs beside the writes, or a migration is tried.
    /// By default, this captures the state and loads it again.
    ///
    /// # Errors
    /// If no copy can be made. The query is refused then, or the migration aborted.
    fn view(&self) -> io::Result<Self>
    where
        Self: Sized,
    {
        let mut bytes = Vec::new();
        self.capture()(&mut bytes)?;
        Self::load(&mut &bytes[..])
    }

    /// A number that is the same for equal states, and almost never for others. Without it,
    /// `little_raft_check::check` compares the bytes that [`capture`](Self::capture) writes.
    fn digest(&self) -> Option<u64> {
        None
    }
}

/// Writes a captured state.
pub type Capture = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

impl<S: Clone + Default + Serialize + DeserializeOwned + Send + 'static> State for S {
    fn create() -> S {
        S::default()
    }

    fn capture(&self) -> Capture {
        let state = self.clone();
        Box::new(move |to| write_state(&state, false, to))
    }

    fn capture_as_ron(&self) -> Capture {
        // To clone a state that is nested far too deeply would fill the stack.
        if let Ok(Err(error)) =
            catch_unwind(AssertUnwindSafe(|| state_digest(self, Between::SameProgram)))
        {
            return Box::new(|_| Err(unserializable(error)));
        }
        let state = self.clone();
        Box::new(move |to| write_state(&state, true, to))
    }

    fn load(from: &mut dyn Read) -> io::Result<S> {
        read_state(from, false)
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

/// The result of a store, with any error.
pub type StoreResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The node's own records: sessions, idempotency keys, and how far the state is. Keys and values
/// are opaque bytes.
pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// Writes a view of a [`Durable`] state. It runs in a thread of its own.
pub type Export = Box<dyn FnOnce(&mut dyn Write) -> StoreResult<()> + Send>;

/// A state that keeps its own data in a directory, and may be larger than the memory. Its methods
/// need `#[replicated(durable)]`. The guide (`guide::on_disk`) has an example. For SQLite, the
/// package `little_raft_sqlite` implements this trait for you.
///
/// The contract: **only a checkpoint makes changes durable.** After a crash, and after the state
/// was dropped, [`open`](Self::open) returns it exactly as of the last one. The node replays its
/// log from there. With most stores, keep one transaction open from each checkpoint to the next.
///
/// An error of `open`, `records`, `checkpoint` or `import` stops this node, and loses nothing. In
/// your methods, use [`OrStop`](crate::fsm::context::OrStop) for that, but only for errors of the
/// machine.
#[allow(clippy::missing_errors_doc)]
pub trait Durable: Sized + Send + 'static {
    /// Opens the state in a directory that is its own. If that is empty, the state is new.
    fn open(dir: &Path) -> StoreResult<Self>;

    /// All records of the node, as the checkpoints have left them.
    fn records(&self) -> StoreResult<Records>;

    /// Inserts or replaces the node's `changed` records, and deletes the `removed` ones. Makes that
    /// durable together with all that methods have changed, atomically. Calls wait meanwhile. The
    /// node does this once a second while there are writes.
    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()>;

    /// Takes a consistent view of the state, right after a checkpoint, for a peer or a backup. The
    /// returned function streams it without the node's records, while the state goes on changing.
    fn export(&self) -> StoreResult<Export>;

    /// Reads what [`export`](Self::export) has written into a new state. A checkpoint follows.
    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()>;

    /// Discards all changes since the latest checkpoint. Only a state with a migration needs this:
    /// the leader tries the migration first, and then undoes it.
    fn roll_back(&mut self) -> StoreResult<()> {
        Err("the state does not implement `Durable::roll_back`".into())
    }

    /// Returns a state that stays as this one is now, right after a checkpoint. Only a state whose
    /// queries [yield](crate::fsm::context::should_yield) needs this. The node calls one method
    /// with `&self` on the view, in another thread, and then drops it. An error refuses that query,
    /// and does not stop the node.
    fn view(&self) -> StoreResult<Self> {
        Err("the state does not implement `Durable::view`".into())
    }

    /// See [`State::restored`].
    fn restored(&mut self) {}

    /// A number that is the same for equal states, and almost never for others. Without it,
    /// `little_raft_check::check` compares exports, so equal states must export the same bytes.
    fn digest(&self) -> Option<u64> {
        None
    }

    /// Names the software that executes the calls, such as `"SQLite 3.55.0"`, if another version of
    /// it may return other results. Nodes with different engines say so in their logs and their
    /// status, but go on working, because an upgrade has to pass through such a mix.
    fn engine() -> Option<&'static str> {
        None
    }

    /// Turns what [`export`](Self::export) has written into a new `file` that the store's own tools
    /// can open. This is the command `unpack`.
    fn unpack(_export: &mut dyn Read, _file: &Path) -> StoreResult<()> {
        Err(NO_PLAIN_FILES.into())
    }

    /// Replaces a new state by the data in a `file` that the store's own tools have written, and
    /// returns the cluster version to which that data belongs. This is the command `pack`.
    fn adopt(&mut self, _file: &Path) -> StoreResult<u32> {
        Err(NO_PLAIN_FILES.into())
    }
}

const NO_PLAIN_FILES: &str = "the state of this program has no other file format than its backups";

/// What a node can do with a state of either kind. One in memory ignores its directory.
#[doc(hidden)]
#[allow(missing_docs, clippy::type_complexity)] // See the two traits.
pub struct Kind<S> {
    pub is_durable: bool,
    pub open: fn(&Path) -> io::Result<S>,
    pub records: fn(&S) -> io::Result<Records>,
    pub checkpoint: fn(&mut S, &Records, &[Vec<u8>]) -> io::Result<()>,
    /// The flag asks for RON.
    pub capture: fn(&S, bool) -> Capture,
    pub load: fn(&Path, &mut dyn Read) -> io::Result<S>,
    pub try_load: fn(&mut dyn Read) -> io::Result<()>,
    pub view: fn(&S) -> io::Result<S>,
    /// `None` for a state in memory, whose views may be changed instead.
    pub roll_back: Option<fn(&mut S) -> io::Result<()>>,
    pub restored: fn(&mut S),
    pub digest: fn(&S) -> Option<u64>,
    pub engine: fn() -> Option<&'static str>,
    pub unpack: fn(&mut dyn Read, &Path) -> StoreResult<()>,
    pub adopt: fn(&mut S, &Path) -> StoreResult<u32>,
}

/// A [`State`], or a [`Durable`] one with `#[replicated(durable)]`.
#[diagnostic::on_unimplemented(
    note = "derive `Clone`, `Default`, `Serialize` and `Deserialize`, or implement `Durable` and \
            write `#[replicated(durable)]`"
)]
pub trait Storable: Sized + Send + 'static {
    #[doc(hidden)]
    const KIND: Kind<Self>;
}

impl<S: State> Storable for S {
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
        // Loading it on trial would take too long. The checksum of the file is still verified.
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
