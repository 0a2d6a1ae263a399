//! The two kinds of state: one that lives in memory, and one that stores its own data on disk.

use crate::console::Console;
use crate::frozen::Frozen;
use little_raft_cluster::StoreResult;
use little_raft_cluster::store::{Encoder, Scan, outdated};
use little_raft_codec::{Draft, decode, detached_copy, digest_exactly, encode_snapshot};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// The node's own records, which hold its header and its position in the log. Treat the
/// keys and values as opaque bytes.
pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// A function that writes out a view of a [`Durable`] state. It runs on another thread.
pub type WriteSnapshot = Box<dyn FnOnce(&mut dyn Write) -> StoreResult<()> + Send>;

/// What `little_raft_sqlite` implements for the user's struct. It is a trait so that this package
/// need not depend on SQLite. To replicate another database, implement a `Store`.
///
/// The contract is that **only a checkpoint makes changes durable.** After a crash, or after the
/// state has been dropped, [`open`](Self::open) must return it exactly as of the last checkpoint,
/// because the node replays its log from there. After a failed fsync, a checkpoint may exist
/// only in the page cache, so `open` must either discard it or write it again.
///
/// If `open`, `records`, `checkpoint` or `restore` fails, this node stops and nothing is lost.
#[allow(clippy::missing_errors_doc)]
pub trait Durable: Sized + Send + 'static {
    /// Implements the command `sql`.
    const CONSOLE: Option<Console<Self>> = None;

    /// Opens the state in a directory that nothing else uses. If the directory is empty, create a
    /// new state.
    fn open(dir: &Path) -> StoreResult<Self>;

    /// Returns all of the node's records, as of the last checkpoint.
    fn records(&self) -> StoreResult<Records>;

    /// Stores the node's records, and makes them durable in one atomic step together with everything
    /// that the methods have changed. The node calls this once a second while there are writes, or
    /// sooner on a tight disk, and other calls wait in the meantime.
    fn checkpoint(&mut self, records: &Records) -> StoreResult<()>;

    /// Hashes all data, without the node's records and keys. The hash must stay the same in every
    /// release. A long run should call `is_cancelled` now and then, and give up with an error.
    fn digest(&self, is_cancelled: &dyn Fn() -> bool) -> StoreResult<u64>;

    /// Takes a consistent view of the state for a peer or a backup. This is called right after a
    /// checkpoint. The returned function streams the view, without the node's records, while the
    /// state keeps changing.
    fn snapshot(&self) -> StoreResult<WriteSnapshot>;

    /// Where the idempotency keys are kept.
    fn key_table(&self) -> &dyn KeyTable;

    /// As for [`Store::files`](little_raft_cluster::Store::files).
    fn files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// About how many bytes a snapshot would have, as for
    /// [`with_size_hint`](little_raft_cluster::SnapshotWriter::with_size_hint). The default is 0.
    fn size_hint(&self) -> u64 {
        0
    }

    /// About how much disk space the changes since the last checkpoint may need, in bytes. The node
    /// takes its next checkpoint early if the disk would soon have no room for them. The default is 0.
    fn unsaved_bytes(&self) -> u64 {
        0
    }

    /// As for [`Store::snapshot_space`](little_raft_cluster::Store::snapshot_space).
    fn snapshot_space(&self) -> Option<u64> {
        None
    }

    /// Whether the state's files have space to give back.
    fn shrinking(&self) -> StoreResult<Shrinking> {
        Ok(Shrinking::NotNeeded)
    }

    /// Gives some of that space back, in one short step that changes no data. This is called right
    /// after a checkpoint.
    fn shrink(&mut self) -> StoreResult<()> {
        Ok(())
    }

    /// Reads the output of [`snapshot`](Self::snapshot) into a new state. The node takes a checkpoint
    /// afterwards.
    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()>;

    /// Discards all changes since the last checkpoint, which is how a node undoes the trial run of a
    /// migration.
    fn roll_back(&mut self) -> StoreResult<()>;

    /// Returns a frozen view of the current state, for a digest or for a query that
    /// [yields](crate::should_yield). This is called right after a checkpoint. An error does not stop
    /// the node.
    fn view(&self) -> StoreResult<Self>;

    /// Names the software that executes the calls, such as `"SQLite 3.55.0"`, if another version of
    /// it could return different results. Nodes with different engines warn about that in their
    /// logs and their status. They keep working, because every upgrade has to pass through such a
    /// mix.
    fn engine() -> Option<&'static str> {
        None
    }

    /// Turns the output of [`snapshot`](Self::snapshot) into a new `file` that the store's own tools
    /// can open. This implements the `unpack` command.
    fn unpack(_snapshot: &mut dyn Read, _file: &Path) -> StoreResult<()> {
        Err(NO_PLAIN_FILES.into())
    }

    /// Fills a new state with the data from a `file` that the store's own tools wrote, and returns
    /// the cluster version that this data belongs to. This implements the `pack` command.
    fn adopt(&mut self, _file: &Path) -> StoreResult<u32> {
        Err(NO_PLAIN_FILES.into())
    }

    /// Puts a version of Little Raft's rules into force. All nodes do this at the same entry. A
    /// group that is restored from a backup calls this again, so the data may already follow these
    /// rules.
    fn raise_rules(&mut self, _rules: u32) -> StoreResult<()> {
        Ok(())
    }
}

/// Whether to call [`Durable::shrink`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrinking {
    /// There is too little to gain.
    NotNeeded,
    /// The node should ask again soon, even if nothing changes.
    Postponed,
    /// Now is a good time.
    Due,
}

/// Where a [`Durable`] state keeps idempotency keys that need not fit into memory.
///
/// The node changes the table right before a checkpoint, which must make those changes durable
/// along with the rest. Unlike the records, the table has to be in the state's snapshots. The table
/// differs a little between nodes, so the [`digest`](Durable::digest) leaves it out. Any error
/// stops this node.
#[allow(clippy::missing_errors_doc)]
pub trait KeyTable {
    /// The value of a key, even if the key has expired.
    fn get(&self, name: &[u8]) -> StoreResult<Option<Vec<u8>>>;

    /// Adds or replaces a key, and returns whether it is new. Times are in microseconds.
    fn insert(&self, name: &[u8], expires_at: u64, value: &[u8]) -> StoreResult<bool>;

    /// Deletes up to `limit` keys that expire at `now` or earlier, and returns how many.
    fn delete_expired(&self, now: u64, limit: u64) -> StoreResult<u64>;

    /// The number of keys. The node asks once after it has opened or restored the state.
    fn count(&self) -> StoreResult<u64>;
}

type Fields = &'static [&'static str];

/// The user's settings for an in-memory state.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub(crate) unchecked: Fields,
    pub(crate) clones_are_independent: bool,
}

const NO_PLAIN_FILES: &str = "the state of this program has no file format other than its backups";

/// What we need from either kind of state. See [`Durable`] for most of these methods. A state in
/// memory has no directory.
#[diagnostic::on_unimplemented(
    message = "`{S}` cannot be stored",
    note = "derive `Clone`, `Default`, `Serialize` and `Deserialize`, or keep the data in SQLite, with \
            `#[replicated(sqlite = MIGRATIONS)]`"
)]
pub trait Kind<S> {
    const IS_DURABLE: bool;
    const CONSOLE: Option<Console<S>> = None;

    fn open(dir: &Path) -> StoreResult<S>;

    /// Makes a new state from a snapshot.
    fn load(dir: &Path, from: &mut dyn Read, unchecked: &[&str]) -> StoreResult<S>;

    fn snapshot(state: &S, options: Options, encoder: Encoder) -> StoreResult<WriteSnapshot>;

    /// As for [`Durable::files`].
    fn files(_state: &S) -> Vec<PathBuf> {
        Vec::new()
    }

    /// As for [`Durable::unsaved_bytes`].
    fn unsaved_bytes(_state: &S) -> u64 {
        0
    }

    /// As for [`Durable::size_hint`].
    fn size_hint(_state: &S) -> u64 {
        0
    }

    fn snapshot_space(_state: &S) -> Option<u64> {
        None
    }

    fn shrinking(_state: &S) -> StoreResult<Shrinking> {
        Ok(Shrinking::NotNeeded)
    }

    fn shrink(_state: &mut S) -> StoreResult<()> {
        Ok(())
    }

    /// Returns a copy of the state for a slow query. Later writes must not change the copy.
    fn view(state: &S, options: Options) -> StoreResult<S>;

    /// Saves the state for a rollback with `Frozen::renew`. A durable state uses transactions
    /// instead.
    fn freeze(_state: &S, _copy: &mut Frozen<S>) -> bool {
        false
    }

    /// Rolls the state back with `Frozen::restore`.
    fn thaw(_copy: &mut Frozen<S>, _state: &mut S, _unchecked: Fields) -> bool {
        false
    }

    /// What `check` compares.
    fn digest_for_tests(state: &S) -> Option<u64>;

    /// The scan that nodes compare with each other. It includes `header`, the header's digest.
    fn scan(state: &S, header: u64, options: Options) -> StoreResult<Scan>;

    fn key_table(_state: &S) -> Option<&dyn KeyTable> {
        None
    }

    fn records(_state: &S) -> StoreResult<Records> {
        Ok(Records::new())
    }

    fn checkpoint(_state: &mut S, _records: &Records) -> StoreResult<()> {
        Ok(())
    }

    fn roll_back(_state: &mut S) -> StoreResult<()> {
        Err("a state in memory has no checkpoints".into())
    }

    fn engine() -> Option<&'static str> {
        None
    }

    fn unpack(_snapshot: &mut dyn Read, _file: &Path) -> StoreResult<()> {
        Err(NO_PLAIN_FILES.into())
    }

    fn adopt(_state: &mut S, _file: &Path) -> StoreResult<u32> {
        Err(NO_PLAIN_FILES.into())
    }

    fn raise_rules(_state: &mut S, _rules: u32) -> StoreResult<()> {
        Ok(())
    }
}

/// The kind of a plain value.
#[derive(Debug)]
pub struct InMemory;

impl<S: Clone + Default + Serialize + DeserializeOwned + Send + 'static> Kind<S> for InMemory {
    const IS_DURABLE: bool = false;

    fn open(_: &Path) -> StoreResult<S> {
        Ok(S::default())
    }

    fn load(_: &Path, from: &mut dyn Read, unchecked: &[&str]) -> StoreResult<S> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        decode(&bytes, unchecked).map_err(outdated)
    }

    fn snapshot(state: &S, options: Options, encoder: Encoder) -> StoreResult<WriteSnapshot> {
        let encode = move |state: &S| -> StoreResult<WriteSnapshot> {
            if encoder == Encoder::Streaming {
                let draft = Draft::of(state)?;
                return Ok(Box::new(|to| Ok(draft.write(to)?)));
            }
            let encoded = encode_snapshot(state, options.unchecked)?;
            Ok(Box::new(move |to| Ok(to.write_all(&encoded.bytes)?)))
        };
        if options.clones_are_independent {
            let copy = state.clone();
            return Ok(Box::new(move |to| encode(&copy)?(to)));
        }
        // We defer any error to the returned closure, so that it only fails this snapshot, as it
        // would if we had encoded a clone there.
        let encoded = encode(state);
        Ok(Box::new(|to| encoded?(to)))
    }

    fn view(state: &S, options: Options) -> StoreResult<S> {
        if options.clones_are_independent {
            return Ok(state.clone());
        }
        Ok(detached_copy(state, options.unchecked)?)
    }

    fn freeze(state: &S, copy: &mut Frozen<S>) -> bool {
        copy.renew(state)
    }

    fn thaw(copy: &mut Frozen<S>, state: &mut S, unchecked: Fields) -> bool {
        copy.restore(state, unchecked)
    }

    fn digest_for_tests(state: &S) -> Option<u64> {
        digest_exactly(state).ok()
    }

    fn scan(state: &S, header: u64, options: Options) -> StoreResult<Scan> {
        if options.clones_are_independent {
            let copy = state.clone();
            return Ok(Scan::later(move || Scan::of_live_value(&copy, Some(header))));
        }
        Ok(Scan::of_live_value(state, Some(header)))
    }
}

/// The kind of a [`Durable`] state.
#[derive(Debug)]
pub struct OnDisk;

impl<S: Durable> Kind<S> for OnDisk {
    const IS_DURABLE: bool = true;
    const CONSOLE: Option<Console<S>> = S::CONSOLE;

    fn open(dir: &Path) -> StoreResult<S> {
        S::open(dir)
    }

    fn load(dir: &Path, from: &mut dyn Read, _: &[&str]) -> StoreResult<S> {
        let mut state = S::open(dir)?;
        state.restore(from)?;
        Ok(state)
    }

    fn snapshot(state: &S, _: Options, _: Encoder) -> StoreResult<WriteSnapshot> {
        state.snapshot()
    }

    fn unsaved_bytes(state: &S) -> u64 {
        state.unsaved_bytes()
    }

    fn size_hint(state: &S) -> u64 {
        state.size_hint()
    }

    fn snapshot_space(state: &S) -> Option<u64> {
        state.snapshot_space()
    }

    fn shrinking(state: &S) -> StoreResult<Shrinking> {
        state.shrinking()
    }

    fn shrink(state: &mut S) -> StoreResult<()> {
        state.shrink()
    }

    fn files(state: &S) -> Vec<PathBuf> {
        state.files()
    }

    fn view(state: &S, _: Options) -> StoreResult<S> {
        state.view()
    }

    fn digest_for_tests(state: &S) -> Option<u64> {
        state.digest(&|| false).ok()
    }

    fn scan(state: &S, header: u64, _: Options) -> StoreResult<Scan> {
        let view = state.view()?;
        Ok(Scan::new(move |is_cancelled| Ok(header ^ view.digest(is_cancelled)?)))
    }

    fn key_table(state: &S) -> Option<&dyn KeyTable> {
        Some(state.key_table())
    }

    fn records(state: &S) -> StoreResult<Records> {
        state.records()
    }

    fn checkpoint(state: &mut S, records: &Records) -> StoreResult<()> {
        state.checkpoint(records)
    }

    fn roll_back(state: &mut S) -> StoreResult<()> {
        state.roll_back()
    }

    fn engine() -> Option<&'static str> {
        S::engine()
    }

    fn unpack(snapshot: &mut dyn Read, file: &Path) -> StoreResult<()> {
        S::unpack(snapshot, file)
    }

    fn adopt(state: &mut S, file: &Path) -> StoreResult<u32> {
        state.adopt(file)
    }

    fn raise_rules(state: &mut S, rules: u32) -> StoreResult<()> {
        state.raise_rules(rules)
    }
}
