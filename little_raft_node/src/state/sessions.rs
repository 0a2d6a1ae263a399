//! Exactly once: the replicated state remembers the results of each client's latest calls.

use crate::state::transition::SessionCall;
use crate::wire::frames::{Ending, refused};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A session that has not been used for this long is forgotten, in microseconds.
const LIFETIME: u64 = 24 * 3600 * 1_000_000;
/// With more sessions than this, the one that was not used for the longest time is forgotten.
const MAX_SESSIONS: usize = 100_000;

/// The sessions of all clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sessions {
    sessions: BTreeMap<u64, Session>,
    latest: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Session {
    used_at: u64,
    /// The client has the results of all calls before this number.
    answered: u64,
    /// The results of later calls, by number. Each is a reply without its tag.
    results: BTreeMap<u64, Bytes>,
}

impl Sessions {
    /// Opens a session. Forgets old ones, the same on every node, because the time comes from the log.
    pub(crate) fn open(&mut self, now: u64) -> u64 {
        self.sessions.retain(|_, session| session.used_at + LIFETIME > now);
        if self.sessions.len() >= MAX_SESSIONS {
            let oldest = self.sessions.iter().min_by_key(|(_, session)| session.used_at);
            if let Some(oldest) = oldest.map(|(id, _)| *id) {
                self.sessions.remove(&oldest);
            }
        }
        // Numbers are not used again, not even by a cluster that begins anew or from a backup: a client
        // of the old cluster may still ask for its session.
        self.latest = now.max(self.latest + 1);
        self.sessions.insert(self.latest, Session { used_at: now, ..Session::default() });
        self.latest
    }

    /// The reply to a call that must not be done: it was done already, or nobody knows whether it was.
    pub(crate) fn reply(&mut self, call: &SessionCall<'_>, now: u64) -> Option<Bytes> {
        let Some(session) = self.sessions.get_mut(&call.session) else {
            return Some(Bytes::from_static(&[Ending::Expired as u8]));
        };
        session.used_at = now;
        if call.answered > session.answered {
            session.answered = call.answered;
            while let Some(oldest) = session.results.first_entry()
                && *oldest.key() < call.answered
            {
                oldest.remove();
            }
        }
        if call.number < session.answered {
            return Some(refused("the result has been received already"));
        }
        session.results.get(&call.number).cloned()
    }

    /// Whether a call was done, or the client does not want it any more.
    pub(crate) fn is_over(&self, id: u64, number: u64) -> bool {
        let is_over =
            |session: &Session| number < session.answered || session.results.contains_key(&number);
        self.sessions.get(&id).is_some_and(is_over)
    }

    /// Remembers the result of a call.
    pub(crate) fn remember(&mut self, id: u64, number: u64, result: Bytes) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.results.insert(number, result);
        }
    }
}
