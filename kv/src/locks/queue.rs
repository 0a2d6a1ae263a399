//! Decides whose turn it is in a lock or an election.
//!
//! Both are a queue made of ordinary keys. A contender creates the key `NAME/LEASE_ID`, attached to
//! its lease, and whoever has the key with the lowest create revision holds the lock, or is the
//! leader. Everyone else waits for the keys ahead of theirs to be deleted, either by an unlock or
//! because a lease expired. This is the layout that etcd's client libraries use, so their locks and
//! ours exclude each other.
//!
//! The hard part is a caller that gives up while it waits. Its key has to leave the queue, or it
//! would get the lock later without anyone knowing. `leave` takes care of that. The exception is
//! a key that has already reached the front, which a retry may have claimed. That key stays until
//! it is unlocked or its lease ends, just as if the response had been lost.
//!
//! A retry with the same lease shares its key with the call that the client gave up on, so that
//! call may delete the key while the retry is waiting. The retry then joins the queue again.

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use crate::store::{Key, Span, Store};
use bytes::Bytes;

/// One attempt to get to the front of a queue: `join`, `on_joined`, then `on_change` until it is our
/// turn, and `confirm`. However the attempt ends, `leave` comes last.
#[derive(Default)]
pub(crate) struct Contender {
    pub(crate) name: Bytes,
    pub(crate) key: Bytes,
    lease: i64,
    /// `None` for a lock.
    value: Option<Bytes>,
    /// The key's create revision.
    pub(crate) created: i64,
    /// The store's revision when we joined. This is later than `created` if the key already existed.
    pub(crate) asked: i64,
    /// The key right ahead of ours, and its create revision. While it exists, we need not scan the
    /// queue again.
    ahead: Option<(Key, i64)>,
    is_confirmed: bool,
}

/// How the wait in a queue ends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// We are at the front, as far as this node knows.
    Reached,
    /// Our key was deleted before it got to the front, but its lease still exists. Join again.
    Displaced,
    /// The call fails.
    Lost,
}

impl Contender {
    pub(crate) fn new(name: Bytes, lease: i64, value: Option<Bytes>) -> Contender {
        let key = Bytes::from([&name, format!("/{lease:x}").as_bytes()].concat());
        Contender { name, key, lease, value, ..Contender::default() }
    }

    /// Creates the key for our lease, or finds the one that it already has.
    pub(crate) fn join(&self) -> TxnRequest {
        let get = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        TxnRequest { failure: operation(Op::RequestRange(get)), ..self.put_if_created(0) }
    }

    fn put_if_created(&self, revision: i64) -> TxnRequest {
        let key = self.key.clone();
        let value = self.value.clone().unwrap_or_default();
        let put = PutRequest { key, value, lease: self.lease, ..PutRequest::default() };
        if_created(&self.key, revision, Op::RequestPut(put))
    }

    /// A lease that was already in the queue keeps its place. If it has a new value, this returns the
    /// transaction that sets it.
    pub(crate) fn on_joined(&mut self, response: &TxnResponse) -> Option<TxnRequest> {
        self.asked = response.header.map_or(0, |header| header.revision);
        self.created = self.asked;
        let Some(OpResponse::ResponseRange(range)) = &response.responses.first()?.response else {
            return None;
        };
        let known = range.kvs.first()?;
        self.created = known.create_revision;
        (*self.value.as_ref()? != known.value).then(|| self.put_if_created(self.created))
    }

    /// Looks at this node's store, which may be behind. Returns `None` if we have to keep waiting.
    pub(crate) fn on_change(&mut self, store: &Store) -> Option<Turn> {
        if store.revision() < self.created {
            return None;
        }
        if !self.ahead.as_ref().is_some_and(|(key, created)| exists(store, key, *created)) {
            let (start, end) = range(&self.name);
            let keys = store.span(Span::new(&start, &end));
            let older = keys.filter(|(_, entry)| entry.created < self.created);
            let next = older.max_by_key(|(_, entry)| entry.created);
            self.ahead = next.map(|(key, entry)| (Key::from(key), entry.created));
        }
        if exists(store, &self.key, self.created) {
            return self.ahead.is_none().then_some(Turn::Reached);
        }
        // If no older key is left, ours may have been at the front, and been unlocked. Joining again
        // could then take the lock for a client that is done with it.
        let may_rejoin = self.ahead.is_some() && store.lease(self.lease).is_some();
        Some(if may_rejoin { Turn::Displaced } else { Turn::Lost })
    }

    /// Whether we hold the lock. `latest` has to come from a linearizable read, because the lease may
    /// have expired without this node knowing. etcd 3.4's `Campaign` can miss that, and elect two
    /// leaders: see `testing/findings/etcd-campaign-without-lease.sh`.
    pub(crate) fn confirm(&mut self, latest: &Store) -> bool {
        self.is_confirmed = exists(latest, &self.key, self.created);
        self.is_confirmed
    }

    /// The transaction that takes us out of the queue, unless we hold the lock.
    ///
    /// It only deletes the key if that is still waiting behind another. Once it is at the front, the
    /// client may have retried with the same lease, here or at another node, and been told that it
    /// holds the lock.
    pub(crate) fn leave(&self) -> Option<TxnRequest> {
        (!self.is_confirmed).then(|| TxnRequest {
            // This holds if we are at the front, so the deletion goes into the `failure` branch.
            compare: none_is_older(&self.name, self.created),
            success: Vec::new(),
            failure: operation(Op::RequestTxn(delete_if_created(&self.key, self.created))),
        })
    }
}

pub(super) fn exists(store: &Store, key: &[u8], created: i64) -> bool {
    store.get(key).is_some_and(|entry| entry.created == created)
}

fn operation(request: Op) -> Vec<RequestOp> {
    vec![RequestOp { request: Some(request) }]
}

/// Makes `change` if `key` was created at `revision`. With 0, the key must not exist.
pub(crate) fn if_created(key: &Bytes, revision: i64, change: Op) -> TxnRequest {
    let mut compare = Compare { key: key.clone(), ..Compare::default() };
    compare.set_target(CompareTarget::Create);
    compare.target_union = Some(TargetUnion::CreateRevision(revision));
    TxnRequest { compare: vec![compare], success: operation(change), failure: Vec::new() }
}

pub(crate) fn delete_if_created(key: &Bytes, revision: i64) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    if_created(key, revision, Op::RequestDeleteRange(delete))
}

/// A condition that holds if no key in the queue `name` was created before `revision`.
fn none_is_older(name: &[u8], revision: i64) -> Vec<Compare> {
    let (start, end) = range(name);
    let mut compare = Compare { key: start.into(), range_end: end.into(), ..Compare::default() };
    compare.set_target(CompareTarget::Create);
    compare.set_result(CompareResult::Greater);
    compare.target_union = Some(TargetUnion::CreateRevision(revision - 1));
    vec![compare]
}

/// The range of all keys that start with `NAME/`. In ASCII, `0` comes right after `/`.
pub(crate) fn range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}
