//! A digest that is computed in the background.

use super::error::{StoreResult, to_io};
use little_raft_codec::{StateDigest, digest_of_loaded_copy};
use serde::{Serialize, de::DeserializeOwned};
use std::{fmt, io};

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

type Run = dyn FnOnce(&dyn Fn() -> bool) -> StoreResult<StateDigest> + Send;

impl Scan {
    /// `hash` is called at most once, on another thread. It gets a function that says whether the
    /// replica is stopping. If a scan takes long, ask that now and then, and give up with an error.
    pub fn new(hash: impl FnOnce(&dyn Fn() -> bool) -> StoreResult<u64> + Send + 'static) -> Scan {
        Scan { run: Box::new(|is_cancelled| hash(is_cancelled).map(StateDigest::from)) }
    }

    /// Hashes a copy of your data in the way that we hash a [`State`](crate::State).
    pub fn of_value<V: Serialize + DeserializeOwned + Send + 'static>(copy: V) -> Scan {
        Scan { run: Box::new(|_| Ok(digest_of_loaded_copy(copy)?)) }
    }

    /// Not part of the public API.
    #[doc(hidden)]
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<StateDigest> {
        (self.run)(is_cancelled).map_err(to_io)
    }
}

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
