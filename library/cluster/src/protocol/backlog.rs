//! Keeps a follower that applies slowly from piling up the leader's entries in its memory.

use little_raft::{Body, LogId};
use little_raft_system::Limit;

/// While this many bytes of committed entries wait to be applied, a follower accepts no entries, and
/// a `Handle` that leads proposes nothing. The limit is four times what the callers of one `Handle`
/// can have in flight.
pub(crate) const MAX_BACKLOG_BYTES: Limit = Limit::new("bytes to apply", 16 << 20, 1024);

/// Turns an append into a heartbeat that follows a committed entry, which every leader has (§5.4).
/// If we dropped the message, the leader would think that we are down, and if we rejected it, the
/// leader would send it again at once.
pub(crate) fn decline_entries<T, D>(body: &mut Body<T, D>, committed: LogId) {
    if let Body::Append { prev, entries, .. } = body {
        *prev = committed;
        entries.clear();
    }
}
