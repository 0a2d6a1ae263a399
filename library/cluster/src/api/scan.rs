//! A digest that is computed in the background.

use super::error::{StoreResult, to_io};
use super::snapshot_writer::SnapshotWriter;
use super::state::State;
use super::view_thread::{Freeze, ViewThread};
use little_raft_codec::{FieldDigests, StateDigest, digests_in_order};
use little_raft_codec::{digest_of_loaded_copy, digest_of_state, loaded_copy};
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

type Run = dyn FnOnce(&dyn Fn() -> bool, Order) -> StoreResult<Scanned> + Send;

/// Not part of the public API. Says how to hash a [`State`].
#[derive(Clone, Copy, Debug)]
pub struct Scanning {
    /// Whether to hash the state right away, which needs no clone.
    pub(crate) is_in_place: bool,
    pub(crate) compares_order: bool,
}

impl Scanning {
    pub(crate) const IN_PLACE: Scanning = Scanning { is_in_place: true, compares_order: false };
}

/// Who wants to know the order of a value's lists and strings. The digest itself ignores it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Ignored,
    ForCheck,
    ForSimulation,
}

pub(crate) struct Scanned {
    pub(crate) digest: StateDigest,
    /// Empty unless the order was asked for, and the store is a value.
    pub(crate) order: FieldDigests,
}

impl From<StateDigest> for Scanned {
    fn from(digest: StateDigest) -> Scanned {
        Scanned { digest, order: FieldDigests::new() }
    }
}

fn hash_value(value: &impl Serialize, compares_order: bool) -> StoreResult<Scanned> {
    let order = if compares_order { digests_in_order(value)? } else { FieldDigests::new() };
    Ok(Scanned { digest: digest_of_state(value)?, order })
}

impl Scan {
    /// `hash` is called at most once, on another thread. It gets a function that says whether the
    /// replica is stopping. If a scan takes long, call that function now and then, and give up with
    /// an error.
    pub fn new(hash: impl FnOnce(&dyn Fn() -> bool) -> StoreResult<u64> + Send + 'static) -> Scan {
        Scan { run: Box::new(|is_cancelled, _| Ok(StateDigest::from(hash(is_cancelled)?).into())) }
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
            Ok(StateDigest { encoded_bytes: size.try_into().ok(), ..hash.into() }.into())
        };
        Scan { run: Box::new(run) }
    }

    /// Hashes a copy of your data, whatever the order of its maps and sets. The copy is encoded and
    /// decoded first, so anything that a snapshot would lose does not affect the hash.
    pub fn of_value<V: Serialize + DeserializeOwned + Send + 'static>(copy: V) -> Scan {
        let run = |_: &dyn Fn() -> bool, order| match order {
            Order::ForCheck => hash_value(&loaded_copy(copy)?, true),
            _ => Ok(digest_of_loaded_copy(copy, order == Order::ForSimulation)?.into()),
        };
        Scan { run: Box::new(run) }
    }

    /// Hashes a copy of a `State` as it is.
    pub(crate) fn of_copy(copy: impl State) -> Scan {
        Scan { run: Box::new(move |_, order| hash_value(&copy, order == Order::ForCheck)) }
    }

    /// Hashes a `State` right now, and so needs no copy.
    pub(crate) fn in_place(state: &impl State, compares_order: bool) -> Scan {
        let result = hash_value(state, compares_order);
        Scan { run: Box::new(move |_, _| result) }
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<u64> {
        Ok(self.run_for_round(is_cancelled, false)?.digest.in_any_order)
    }

    pub(crate) fn run_for_round(
        self, is_cancelled: &dyn Fn() -> bool, compares_order: bool,
    ) -> io::Result<Scanned> {
        let order = if compares_order { Order::ForCheck } else { Order::Ignored };
        (self.run)(is_cancelled, order).map_err(to_io)
    }

    /// Not part of the public API. A simulation is stricter than a replica.
    #[doc(hidden)]
    pub fn run_with_order(self) -> StoreResult<StateDigest> {
        Ok((self.run)(&|| false, Order::ForSimulation)?.digest)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
