//! Client sessions, which make sure that a call is applied only once (thesis §6.3).
//!
//! A client that gets no reply cannot know whether its call was applied, so it sends the call
//! again, and the log may end up containing it twice. To catch that, the replicated state remembers
//! the result of each call under the client's session and the call's number. A duplicate gets the
//! stored result instead of running again.
//!
//! We cannot keep results indefinitely. Each call tells us which earlier results the client no
//! longer needs, and we drop those. We also drop old sessions, and tell their clients `Expired`.
//! Finally, we may drop the content of a large result, but we still remember that the call was
//! done.

use crate::codec::encoding::encoded;
use crate::codec::structure::mix;
use crate::proto::frame::Code;
use crate::proto::log::{ClusterID, SessionCall};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// We may drop a session once it has been idle for this long, in microseconds. A day is arbitrary,
/// but far longer than a client normally keeps retrying.
const LIFETIME: u64 = 24 * 3600 * 1_000_000;
/// At this many sessions, opening another one evicts the least recently used. The value is
/// arbitrary.
const MAX_SESSIONS: usize = 100_000;
/// The most results that one session keeps. Further calls have to wait until the client has
/// received some of them. The value is arbitrary.
const MAX_RESULTS: usize = 30_000;
/// We never shrink a session's queue of results below this. The value is arbitrary.
const MIN_CAPACITY: usize = 64;
/// We never drop a result of up to this many bytes to save memory. The value is arbitrary.
const SMALL_RESULT: usize = 256;
/// The highest limit for a session's results, however large the memory budget is. A durable state
/// stores each session as one record, and SQLite takes no more than 1 GB. That leaves room for the
/// overshoot, which is half of the limit plus one result.
const MAX_LIMIT: usize = 256 << 20;
/// What we keep of a dropped result, which is just the fact that the call was done.
const FORGOTTEN: Bytes = Bytes::from_static(&[Code::Done as u8]);

/// A restored cluster starts its session IDs at a random point between this and twice this.
/// Ordinary IDs are times in microseconds, which won't get this high for 100,000 years, and the
/// range is so wide that two restored clusters are very unlikely to overlap.
const RESTORED_IDS: u64 = 1 << 62;

/// The sessions of all clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sessions {
    sessions: BTreeMap<u64, Session>,
    /// One entry per session, with the least recently used first.
    by_use: BTreeSet<LastUse>,
    /// The ID of the session that was opened last. The next one gets a higher ID.
    pub(super) latest: u64,
    /// How many more bytes of large results we accept before we next drop old ones.
    #[serde(skip)]
    bytes_until_eviction: usize,
    /// For a durable state, the sessions that have changed since its last checkpoint.
    #[serde(skip)]
    changed: Option<BTreeSet<u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct LastUse {
    at: u64,
    session: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Session {
    used_at: u64,
    /// The client no longer needs the results of any calls before this number.
    answered: u64,
    /// The results of later calls. They are sorted by number, because calls run in that order.
    results: VecDeque<StoredResult>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredResult {
    number: u64,
    /// The body of the reply.
    reply: Bytes,
}

impl Sessions {
    /// Opens a session, and evicts old ones. Every node evicts the same ones, because the time
    /// comes from the log.
    pub(crate) fn open(&mut self, now: u64) -> u64 {
        while let Some(&oldest) = self.by_use.first()
            && (oldest.at.saturating_add(LIFETIME) <= now || self.sessions.len() >= MAX_SESSIONS)
        {
            self.by_use.remove(&oldest);
            self.sessions.remove(&oldest.session);
            self.note_change(oldest.session);
        }
        // We derive IDs from the time so that they are not reused by a cluster that starts over. A
        // client of the old cluster may still be using its ID.
        self.latest = now.max(self.latest.wrapping_add(1));
        self.sessions.insert(self.latest, Session { used_at: now, ..Session::default() });
        self.by_use.insert(LastUse { at: now, session: self.latest });
        self.note_change(self.latest);
        self.latest
    }

    /// Gives a cluster that was just restored from a backup a range of IDs of its own.
    ///
    /// The old cluster went on opening sessions after the backup, and their clients may now connect
    /// to us. IDs normally come from the time, so ours would differ from theirs. But if the time
    /// has been set back, both clusters just count up from the same `latest`. Two clients could
    /// then share a session, and we would mistake one's write for a duplicate of the other's, and
    /// acknowledge it without running it.
    pub(super) fn restored(&mut self, cluster: ClusterID) {
        self.latest = RESTORED_IDS + mix(cluster, self.latest) % RESTORED_IDS;
    }

    /// Adjusts for the cluster time being set back by `step`, so that each session keeps its age.
    /// Otherwise the old sessions would look more recently used than any new one, and never be
    /// evicted.
    pub(crate) fn set_time_back(&mut self, step: u64) {
        self.by_use.clear();
        for (id, session) in &mut self.sessions {
            session.used_at = session.used_at.saturating_sub(step);
            self.by_use.insert(LastUse { at: session.used_at, session: *id });
        }
        if let Some(changed) = &mut self.changed {
            changed.extend(self.sessions.keys());
        }
    }

    fn note_change(&mut self, session: u64) {
        if let Some(changed) = &mut self.changed {
            changed.insert(session);
        }
    }

    pub(super) fn track_changes(&mut self) {
        self.changed = Some(self.sessions.keys().copied().collect());
    }

    /// Takes the ID of each session that has changed, along with its record, or `None` if it was
    /// removed.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
        let ids = self.changed.replace(BTreeSet::new()).unwrap_or_default();
        ids.into_iter().map(|id| (encoded(&id), self.sessions.get(&id).map(encoded)))
    }

    pub(super) fn insert_record(&mut self, id: &[u8], record: &[u8]) -> postcard::Result<()> {
        let id = postcard::from_bytes(id)?;
        let session: Session = postcard::from_bytes(record)?;
        self.by_use.insert(LastUse { at: session.used_at, session: id });
        self.sessions.insert(id, session);
        Ok(())
    }

    /// Returns `None` if the call should run now. Otherwise returns its reply, for example because
    /// it is a duplicate, or because its session has expired and we cannot tell.
    pub(crate) fn deduplicate(&mut self, call: &SessionCall<'_>, now: u64) -> Option<Bytes> {
        self.note_change(call.session);
        let Some(session) = self.sessions.get_mut(&call.session) else {
            return Some(Bytes::from_static(&[Code::Expired as u8]));
        };
        // All calls in one entry have the same time, so under load we can usually skip this.
        if session.used_at != now {
            self.by_use.remove(&LastUse { at: session.used_at, session: call.session });
            self.by_use.insert(LastUse { at: now, session: call.session });
            session.used_at = now;
        }
        if call.answered > session.answered {
            session.answered = call.answered;
            while session.results.front().is_some_and(|oldest| oldest.number < call.answered) {
                session.results.pop_front();
            }
            // Don't keep the memory of a burst for the rest of the session's life.
            if session.results.capacity() > MIN_CAPACITY.max(4 * session.results.len()) {
                session.results.shrink_to(MIN_CAPACITY.max(2 * session.results.len()));
            }
        }
        if call.number < session.answered {
            return Some(Code::Refused.with("the client has already received this result"));
        }
        // A call only runs after all earlier ones that its client still wants. So if a later call
        // has run and this one has not, the client cancelled this one while it was in transit.
        // Running it now would apply the client's writes out of order.
        let stored = session.result(call.number);
        let is_overtaken = session.results.back().is_some_and(|last| last.number > call.number);
        if is_overtaken && stored.is_none() {
            return Some(Code::Refused.with("the call was cancelled, and a later one has run"));
        }
        // If the session is full, the client has to receive its earlier results first. Its oldest
        // outstanding call is exempt, because `answered` cannot advance until that one has run.
        let is_full = session.results.len() >= MAX_RESULTS && call.number > session.answered;
        let retry = is_full.then(|| Bytes::from_static(&[Code::Retry as u8]));
        stored.cloned().or(retry)
    }

    /// Whether a call has been applied, or the client no longer wants it.
    pub(crate) fn is_over(&self, id: u64, number: u64) -> bool {
        let is_over =
            |session: &Session| number < session.answered || session.result(number).is_some();
        self.sessions.get(&id).is_some_and(is_over)
    }

    /// Remembers the result of a call that [`deduplicate`](Self::deduplicate) has let through.
    pub(crate) fn remember(&mut self, id: u64, number: u64, result: Bytes) {
        if is_large(&result) {
            self.bytes_until_eviction = self.bytes_until_eviction.saturating_sub(result.len());
        }
        if let Some(session) = self.sessions.get_mut(&id) {
            session.results.push_back(StoredResult { number, reply: result });
        }
    }

    /// Drops old large results, each time that new ones have added up to half of `limit` bytes.
    ///
    /// We go through the sessions starting with the most recently used, and keep about
    /// `1.5 * limit` bytes in total. Each session gets at most about `limit` of that, so one client
    /// cannot push out the results of all the others. Another `0.5 * limit` arrives before the next
    /// pass, so the peak is about `2 * limit`. That is the quarter of the memory budget which is
    /// set aside for results.
    ///
    /// It is fine if nodes drop different results, because a call whose result was dropped still
    /// does not run again.
    pub(crate) fn limit_results(&mut self, limit: usize) {
        if self.bytes_until_eviction > 0 {
            return;
        }
        let limit = limit.min(MAX_LIMIT);
        self.bytes_until_eviction = limit / 2;
        let mut left_for_all = limit + limit / 2;
        for last_use in self.by_use.iter().rev() {
            let Some(session) = self.sessions.get_mut(&last_use.session) else { continue };
            let (kept, has_forgotten) = session.keep_results(limit.min(left_for_all));
            if has_forgotten && let Some(changed) = &mut self.changed {
                changed.insert(last_use.session);
            }
            left_for_all = left_for_all.saturating_sub(kept.min(limit));
        }
    }
}

impl Session {
    fn result(&self, number: u64) -> Option<&Bytes> {
        let position = self.results.binary_search_by_key(&number, |stored| stored.number).ok()?;
        Some(&self.results[position].reply)
    }

    /// Keeps the latest large results until they add up to at least `bytes`, and drops the rest.
    /// Returns how many bytes we kept, and whether we dropped anything.
    fn keep_results(&mut self, bytes: usize) -> (usize, bool) {
        let mut kept = 0;
        let mut has_forgotten = false;
        let latest_first = self.results.iter_mut().rev().map(|stored| &mut stored.reply);
        for result in latest_first.filter(|result| is_large(result)) {
            if kept < bytes {
                kept += result.len();
            } else {
                *result = FORGOTTEN;
                has_forgotten = true;
            }
        }
        (kept, has_forgotten)
    }
}

/// Whether a reply has a result that is large enough to be dropped.
fn is_large(reply: &[u8]) -> bool {
    reply.len() > SMALL_RESULT && matches!(Code::read(reply), Some((Code::Done, _)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESULT: Bytes = Bytes::from_static(&[Code::Done as u8; 1000]);
    const LIMIT: usize = 2000;

    /// Opens a session at this time, and makes calls with these results.
    fn use_session(sessions: &mut Sessions, now: u64, results: &[Bytes]) -> u64 {
        let id = sessions.open(now);
        for (number, result) in (1..).zip(results) {
            sessions.remember(id, number, result.clone());
            sessions.limit_results(LIMIT);
        }
        id
    }

    #[test]
    fn a_client_that_takes_no_results_gets_no_more() {
        let mut sessions = Sessions::default();
        let session = use_session(&mut sessions, 1, &vec![FORGOTTEN; MAX_RESULTS]);
        let number = MAX_RESULTS as u64 + 1;
        let call = SessionCall { session, number, answered: 0, method: "", arguments: &[] };
        assert_eq!(sessions.deduplicate(&call, 1).as_deref(), Some(&[Code::Retry as u8][..]));
        assert_eq!(sessions.deduplicate(&SessionCall { answered: 2, ..call }, 1), None);
    }

    #[test]
    fn a_cancelled_call_that_arrives_late_does_not_run_after_a_later_one() {
        let mut sessions = Sessions::default();
        let session = use_session(&mut sessions, 1, &[RESULT]);
        sessions.remember(session, 3, RESULT);
        let call =
            |number| SessionCall { session, number, answered: 1, method: "", arguments: &[] };
        assert_eq!(sessions.deduplicate(&call(1), 1), Some(RESULT));
        assert_eq!(sessions.deduplicate(&call(2), 1).unwrap()[0], Code::Refused as u8);
        assert_eq!(sessions.deduplicate(&call(4), 1), None);
    }

    #[test]
    fn a_session_fits_into_a_record_however_large_the_budget_is() {
        let mut sessions = Sessions::default();
        let session = sessions.open(1);
        let result = Bytes::from(vec![Code::Done as u8; 10 << 20]);
        for number in 1..200 {
            sessions.remember(session, number, result.clone());
            sessions.limit_results(1 << 30);
            assert!(sizes(&sessions, session).iter().sum::<usize>() < 2 * MAX_LIMIT);
        }
    }

    fn sizes(sessions: &Sessions, id: u64) -> Vec<usize> {
        sessions.sessions[&id].results.iter().map(|stored| stored.reply.len()).collect()
    }

    /// Uses a session at this time. Returns whether the cluster still knows it.
    fn touch(sessions: &mut Sessions, session: u64, now: u64) -> bool {
        let call = SessionCall { session, number: 1, answered: 1, method: "", arguments: &[] };
        sessions.deduplicate(&call, now).is_none()
    }

    #[test]
    fn a_session_keeps_its_age_when_the_time_is_set_back() {
        let mut sessions = Sessions::default();
        let older = sessions.open(10 * LIFETIME);
        let newer = sessions.open(10 * LIFETIME + 1);
        sessions.set_time_back(10 * LIFETIME);
        assert!(sessions.open(LIFETIME) > newer, "no ID is used twice");
        assert!(!touch(&mut sessions, older, LIFETIME));
        assert!(touch(&mut sessions, newer, LIFETIME));
    }

    #[test]
    fn a_session_expires_a_day_after_its_last_use() {
        let mut sessions = Sessions::default();
        let used = sessions.open(1);
        let unused = sessions.open(2);
        assert!(touch(&mut sessions, used, 3));
        sessions.open(LIFETIME + 2);
        assert!(touch(&mut sessions, used, LIFETIME + 2));
        assert!(!touch(&mut sessions, unused, LIFETIME + 2));
    }

    #[test]
    fn opening_a_session_evicts_the_least_recently_used_without_a_scan() {
        // A scan would make each new session cost as much as all the others together. To notice
        // one, we plant a session that looks ancient in the table, but is the newest in `by_use`.
        let plant_decoy = |sessions: &mut Sessions, now| {
            let decoy = sessions.open(now);
            sessions.sessions.get_mut(&decoy).unwrap().used_at = 0;
            decoy
        };
        let mut sessions = Sessions::default();
        let decoy = plant_decoy(&mut sessions, LIFETIME);
        sessions.open(LIFETIME + 1);
        assert!(sessions.sessions.contains_key(&decoy), "a scan for expired sessions found it");

        let mut sessions = Sessions::default();
        let used = sessions.open(1);
        let unused = sessions.open(2);
        let full_at = MAX_SESSIONS as u64;
        for now in 3..full_at {
            sessions.open(now);
        }
        assert!(touch(&mut sessions, used, full_at));
        let decoy = plant_decoy(&mut sessions, full_at);
        sessions.open(full_at + 1);
        assert!(sessions.sessions.contains_key(&decoy), "a scan for the oldest session found it");
        assert_eq!(sessions.sessions.len(), MAX_SESSIONS);
        assert_eq!(sessions.by_use.len(), MAX_SESSIONS);
        assert!(touch(&mut sessions, used, full_at + 2));
        assert!(!touch(&mut sessions, unused, full_at + 2));
    }

    #[test]
    fn a_client_with_many_large_results_loses_only_its_own_oldest() {
        let mut sessions = Sessions::default();
        let quiet = use_session(&mut sessions, 1, &[RESULT]);
        let busy = use_session(&mut sessions, 2, &[RESULT; 4]);
        assert_eq!(sizes(&sessions, quiet), [1000]);
        assert_eq!(sizes(&sessions, busy), [1, 1, 1000, 1000]);
        let huge = use_session(&mut sessions, 3, &[vec![Code::Done as u8; 10 * LIMIT].into()]);
        assert_eq!(sizes(&sessions, huge), [10 * LIMIT]);
        assert_eq!(sizes(&sessions, busy), [1, 1, 1, 1000]);
    }

    #[test]
    fn of_many_clients_the_oldest_lose_their_large_results() {
        let mut sessions = Sessions::default();
        let refusal = Code::Refused.with(&"no".repeat(500));
        let first = use_session(&mut sessions, 1, &[RESULT, RESULT.slice(..256), refusal]);
        let later = [2, 3, 4, 5, 6, 7].map(|now| use_session(&mut sessions, now, &[RESULT]));
        assert_eq!(sizes(&sessions, first), [1, 256, 1001]);
        assert_eq!(later.map(|id| sizes(&sessions, id)[0]), [1, 1, 1, 1000, 1000, 1000]);
    }
}
