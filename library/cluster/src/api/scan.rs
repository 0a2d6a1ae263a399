//! A digest that is computed in the background.

use super::error::{StoreResult, to_io};
use super::snapshot_writer::SnapshotWriter;
use super::state::State;
use super::view_thread::{Freeze, ViewThread};
use little_raft_codec::{StateDigest, digest_of_loaded_copy, digest_of_state};
use serde::{Serialize, de::DeserializeOwned};
use std::fmt;
use std::io::{self, Write};

/// What [`Store::scan`](crate::Store::scan) returns: a view of the data that no longer changes, and
/// the code that hashes it.
///
/// ```
/// # let balances = std::sync::Arc::new(vec![0_u64]);
/// let frozen = balances.clone();
/// let scan = little_raft_cluster::store::Scan::new(move |_is_cancelled| {
///     Ok(frozen.iter().fold(0_u64, |hash, balance| hash.wrapping_mul(31) ^ balance))
/// });
/// ```
pub struct Scan {
    run: Box<Run>,
}

/// The second argument asks for a digest in which the order of lists counts too.
type Run = dyn FnOnce(&dyn Fn() -> bool, bool) -> StoreResult<StateDigest> + Send;

impl Scan {
    /// `hash` is called at most once, on another thread. It gets a function that says whether the
    /// replica is stopping. If a scan takes long, call that function now and then, and give up with
    /// an error.
    pub fn new(hash: impl FnOnce(&dyn Fn() -> bool) -> StoreResult<u64> + Send + 'static) -> Scan {
        Scan { run: Box::new(|is_cancelled, _| hash(is_cancelled).map(StateDigest::from)) }
    }

    /// Like [`new`](Self::new), for a view that [borrows](SnapshotWriter::borrowing) from your database.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn borrowing(
        hash: impl FnOnce(Freeze<'_, &dyn Fn() -> bool>) -> StoreResult<u64> + Send + 'static,
    ) -> StoreResult<Scan> {
        let thread = ViewThread::start(|mut pipe| {
            let hash = hash(pipe.freeze(&|| pipe.is_cancelled()))?;
            Ok(pipe.write_all(&hash.to_le_bytes())?)
        })?;
        Ok(Scan::new(|is_cancelled| {
            let mut bytes = [0; 8];
            thread.copy_to(&mut &mut bytes[..], is_cancelled)?;
            Ok(u64::from_le_bytes(bytes))
        }))
    }

    /// Hashes a snapshot. That works if equal data always gives the same bytes, as sorted rows do.
    pub fn of_snapshot(snapshot: SnapshotWriter) -> Scan {
        let run = |is_cancelled: &dyn Fn() -> bool, _| {
            let (size, checksum) = snapshot.checksum(is_cancelled)?;
            let hash = (size << u32::BITS) | u64::from(checksum);
            Ok(StateDigest { encoded_bytes: size.try_into().ok(), ..hash.into() })
        };
        Scan { run: Box::new(run) }
    }

    /// Hashes a copy of your data, whatever the order of its maps and sets. The copy is encoded and
    /// decoded first, so anything that a snapshot would lose does not affect the hash.
    pub fn of_value<V: Serialize + DeserializeOwned + Send + 'static>(copy: V) -> Scan {
        Scan { run: Box::new(|_, with_order| Ok(digest_of_loaded_copy(copy, with_order)?)) }
    }

    /// Hashes a `State` in one pass, from a clone.
    pub(crate) fn of_clone(state: &impl State) -> Scan {
        let copy = state.clone();
        Scan { run: Box::new(move |_, _| Ok(digest_of_state(&copy)?)) }
    }

    /// Hashes a `State` in one pass right now, and so needs no clone.
    pub(crate) fn in_place(state: &impl State) -> Scan {
        let result = digest_of_state(state);
        Scan { run: Box::new(move |_, _| Ok(result?)) }
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<u64> {
        Ok(self.run_with_size(is_cancelled)?.in_any_order)
    }

    pub(crate) fn run_with_size(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<StateDigest> {
        (self.run)(is_cancelled, /* with_order */ false).map_err(to_io)
    }

    /// Not part of the public API. A simulation is stricter than a replica.
    #[doc(hidden)]
    pub fn run_with_order(self) -> StoreResult<StateDigest> {
        (self.run)(&|| false, /* with_order */ true)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
