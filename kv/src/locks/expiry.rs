//! Decides when the leader expires leases.
//!
//! The obvious way would be for the store to expire them by the stamp of each log entry. But a
//! leader that has lost its quorum keeps appending entries for a while. No renewal can succeed
//! during that time, yet those entries may be committed later, and would expire leases whose
//! holders never had a chance. So the leader reads the cluster time, and only uses it after a
//! linearizable read has proved that it still had a quorum at that moment.
//!
//! The next leader may count the time differently, so an [`Expiry`] only works in its own term.

use crate::proto::kv::Expiry;
use crate::store::Store;

/// Whether the leader should propose `expiry`, which has its current term and time.
pub(crate) fn is_due(store: &Store, expiry: Expiry) -> bool {
    // The first stamp of a term renews all leases. The later that comes, the longer they last.
    let is_new_term = store.term() != expiry.term;
    store.next_expiry().is_some_and(|next| is_new_term || next <= expiry.time)
}
