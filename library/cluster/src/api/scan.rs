//! A digest that is computed in the background.

use super::error::{StoreResult, to_io};
use super::exemptions::marked;
use super::snapshot_writer::SnapshotWriter;
use super::view_thread::{Freeze, ViewThread};
use little_raft_codec::{FieldDigests, Fields, Loadable, StateDigest, field_of, varying_fields};
use little_raft_codec::{digest_in_order, digest_of_state, digest_without, digests_in_order};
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

/// The body of a scan. Its arguments say whether the scan was cancelled, whether to hash the order
/// too, and which fields to leave out because they differ from load to load at another member.
type Run = dyn FnOnce(&dyn Fn() -> bool, Order, &Fields) -> StoreResult<Scanned> + Send;

/// Whether a scan also hashes the order of a value's lists and strings. The main digest always
/// ignores that order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// A routine consistency check, which ignores the order.
    Ignored,
    /// A check that the operator has asked for. It hashes the order of each field, except for the
    /// unchecked fields listed here.
    ForCheck(&'static [&'static str]),
    /// The simulator, which is stricter than a replica, and hashes the whole value in order.
    ForSimulation,
}

pub(crate) struct Scanned {
    pub(crate) digest: StateDigest,
    /// An order-sensitive digest of each field. Empty except for a value with [`Order::ForCheck`].
    pub(crate) order: FieldDigests,
    /// The fields that the digest leaves out, because two loads of the same bytes differ in them.
    pub(crate) varying: Fields,
}

impl From<StateDigest> for Scanned {
    fn from(digest: StateDigest) -> Scanned {
        Scanned { digest, order: FieldDigests::new(), varying: Fields::new() }
    }
}

/// What we hash: the value alone or, for a `#[replicated]` service, the value together with a
/// digest of the header that the service stores beside it.
#[derive(Serialize)]
#[serde(untagged)]
enum Hashed<'a, V> {
    Alone(&'a V),
    WithHeader(u64, &'a V),
}

fn hashed<V>(header: Option<u64>, value: &V) -> Hashed<'_, V> {
    header.map_or(Hashed::Alone(value), |header| Hashed::WithHeader(header, value))
}

pub(crate) fn hash_value(value: &impl Serialize, order: Order) -> StoreResult<Scanned> {
    let mut scanned = Scanned::from(digest_of_state(value)?);
    if let Order::ForCheck(unchecked) = order {
        scanned.order = digests_in_order(value, unchecked)?;
    }
    Ok(scanned)
}

/// Decodes `bytes` and hashes the copy, which is what a replica would have after loading a
/// snapshot. `original` is the digest of the value before it was encoded.
fn hash_loaded<V: Serialize + DeserializeOwned>(
    bytes: Option<Loadable<V>>, header: Option<u64>, original: StateDigest, order: Order,
    exempt: &Fields,
) -> StoreResult<Scanned> {
    // MessagePack cannot hold this value, so there is no loaded copy to hash.
    let Some(bytes) = bytes else { return Ok(original.into()) };
    let copy = bytes.load()?;
    let copy = &hashed(header, &copy);
    let mut scanned = hash_value(copy, order)?;
    if scanned.digest.in_any_order != original.in_any_order {
        let second = bytes.load()?;
        let second = &hashed(header, &second);
        scanned.varying = varying_fields(copy, second)?;
        let differs = digest_of_state(second)?.in_any_order != scanned.digest.in_any_order;
        // The two copies differ although each field has the same values overall, so the items of
        // some list must have swapped values. Naming a made-up field gets us to `digest_without`
        // below, which ignores such swaps.
        if differs && scanned.varying.is_empty() {
            scanned.varying.insert("(the pairing within lists)".into());
        }
    }
    let exempt = exempt | &scanned.varying;
    if !exempt.is_empty() {
        scanned.digest.in_any_order = marked(digest_without(copy, &exempt)?, &exempt);
        scanned.order.retain(|key, _| !exempt.contains(field_of(key)));
    } else if order == Order::ForSimulation {
        let in_order = digest_in_order(copy)?;
        let is_stable = digest_in_order(&hashed(header, &bytes.load()?))? == in_order;
        scanned.digest.in_order = is_stable.then_some(in_order);
    }
    Ok(scanned)
}

impl Scan {
    /// `hash` is called at most once, on another thread. It gets a function that says whether the
    /// replica is stopping. If a scan takes long, call that function now and then, and give up with
    /// an error.
    pub fn new(hash: impl FnOnce(&dyn Fn() -> bool) -> StoreResult<u64> + Send + 'static) -> Scan {
        Scan {
            run: Box::new(|is_cancelled, _, _| Ok(StateDigest::from(hash(is_cancelled)?).into())),
        }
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
        let run = |is_cancelled: &dyn Fn() -> bool, _, _: &Fields| {
            let (size, checksum) = snapshot.checksum(is_cancelled)?;
            let hash = (size << u32::BITS) | u64::from(checksum);
            Ok(StateDigest { encoded_bytes: size.try_into().ok(), ..hash.into() }.into())
        };
        Scan { run: Box::new(run) }
    }

    /// Hashes a copy of your data, whatever the order of its maps and sets. The copy is encoded and
    /// decoded first, so anything that a snapshot would lose does not affect the hash.
    pub fn of_value<V: Serialize + DeserializeOwned + Send + 'static>(copy: V) -> Scan {
        Scan::later(move || Scan::of_live_value(&copy, None))
    }

    /// Not part of the public API. Like [`of_value`](Self::of_value), but encodes the value right now.
    #[doc(hidden)]
    pub fn of_live_value<V: Serialize + DeserializeOwned + 'static>(
        value: &V, header: Option<u64>,
    ) -> Scan {
        let frozen = digest_of_state(&hashed(header, value)).map(|it| (it, Loadable::of(value)));
        let run = move |_: &dyn Fn() -> bool, order, exempt: &Fields| {
            let (original, bytes) = frozen?;
            hash_loaded(bytes, header, original, order, exempt)
        };
        Scan { run: Box::new(run) }
    }

    /// Not part of the public API. Calls `freeze` on the scan's own thread. Whatever `freeze` owns
    /// lives until the scan ends. Otherwise a loaded copy could reuse its memory, and a field that
    /// serializes a pointer would look stable.
    #[doc(hidden)]
    pub fn later(freeze: impl Fn() -> Scan + Send + 'static) -> Scan {
        Scan {
            run: Box::new(move |is_cancelled, order, exempt| {
                (freeze().run)(is_cancelled, order, exempt)
            }),
        }
    }

    pub(crate) fn finished(result: StoreResult<Scanned>) -> Scan {
        Scan { run: Box::new(move |_, _, _| result) }
    }

    /// Runs the scan to look for varying fields, which differ between two loads of the same bytes.
    /// Returns `None` if there are none, or if the scan fails.
    pub(crate) fn probe(self) -> Option<Scanned> {
        let scanned = self.run_for_round(&|| false, Order::Ignored, &Fields::new()).ok()?;
        (!scanned.varying.is_empty()).then_some(scanned)
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<u64> {
        Ok(self.run_for_round(is_cancelled, Order::Ignored, &Fields::new())?.digest.in_any_order)
    }

    pub(crate) fn run_for_round(
        self, is_cancelled: &dyn Fn() -> bool, order: Order, exempt: &Fields,
    ) -> io::Result<Scanned> {
        (self.run)(is_cancelled, order, exempt).map_err(to_io)
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn run_with_order(self) -> StoreResult<StateDigest> {
        Ok((self.run)(&|| false, Order::ForSimulation, &Fields::new())?.digest)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
