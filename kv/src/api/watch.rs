//! etcd's `Watch` service, which streams changes to keys, both past and future.
//!
//! A client can open many watches on one stream. Each must see every change in its range exactly
//! once and in order, even if the client is slow. We do not queue events for it. Instead, the
//! dispatcher tells us which part of the history each watch has to look at, and we build a message
//! from the history only when the client is ready for one.
//!
//! A stream works in rounds. A round picks the current revision, sends each watch its changes up to
//! that revision, and only then reports progress or handles the next request. That order matters: a
//! progress notification promises that nothing earlier is still to come, and Kubernetes serves
//! reads from its cache on the strength of that promise.

use crate::api::{Client, Server, client_of};
use crate::budget::{SMALL, SmallCharge};
use crate::dispatcher::{Pending, Subscription};
use crate::proto::etcdserverpb::event::EventType;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    Event, KeyValue, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::proto::kv::{Caller, Refusal};
use crate::proto::{SmallBuffers, grpc_frame};
use crate::store::{self, Allowance, COMPACTED, Change, DiskError, Entry, Sequence, Span, Store};
use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http_body_util::StreamBody;
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::{Ready, pending, ready};
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::time::{Instant, sleep_until};
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::{Status, Streaming};

/// We close a message at this many bytes of events, which leaves room for one more large event
/// within the 4 MB that most clients accept.
const MAX_EVENTS: usize = 1 << 20;
/// After scanning this many changes for one message, we yield to other requests. Otherwise a watch
/// that starts far in the past could occupy a thread for a long time. The number is arbitrary.
const MAX_CHANGES: usize = 10_000;
/// A rough estimate of the memory that a watch takes, not counting the copies of its keys.
const WATCH_OVERHEAD: usize = 512;
/// The watch ID of a response that does not belong to any one watch.
const NO_WATCH: i64 = -1;

/// The gRPC service. It frames its own messages, because tonic's encoder would keep the buffer of
/// the largest message for as long as the stream lives.
#[derive(Clone)]
pub(super) struct WatchService {
    pub(super) server: Arc<Server>,
}

/// The watches of one stream.
struct WatchStream {
    server: Arc<Server>,
    client: Arc<Client>,
    /// `None` once the client has closed its side of the stream. Its watches keep running.
    requests: Option<Streaming<WatchRequest>>,
    subscription: Subscription,
    watches: BTreeMap<i64, Watch>,
    /// Watches that we have cancelled. We remember them, because clients then cancel them too, and
    /// wait for a response.
    cancelled: BTreeMap<i64, SmallCharge>,
    next_id: i64,
    /// Responses without events. They are sent before any further events.
    notices: VecDeque<WatchResponse>,
    /// The revision up to which the current round sends changes.
    revision: i64,
    /// What the current round still has to send.
    pending: Pending,
    /// The revision of the permissions that all watches were last checked against.
    access_revision: u64,
    is_progress_requested: bool,
    /// When quiet watches get their next progress notification. `None` if no watch has asked for
    /// them.
    next_progress: Option<Instant>,
    /// The error to end the stream with, once all `notices` have been sent.
    end: Option<Status>,
}

/// One watch.
struct Watch {
    filter: Arc<Filter>,
    /// Whether it has had no event since the last round of progress notifications.
    is_quiet: bool,
    /// The revision at which the client would resume: the one after its last event, or its start.
    resumes_at: i64,
    charge: SmallCharge,
}

/// Which events a watch gets.
struct Filter {
    request: WatchCreateRequest,
    /// The first revision that the watch wants.
    start: i64,
    /// The oldest readable revision when the watch was created. Older values are not sent as
    /// `prev_kv`, even if we still have them.
    compacted: i64,
}

/// The next message for a watch.
struct Part {
    response: WatchResponse,
    /// The changes that are still pending after this message.
    rest: Range<Sequence>,
}

impl NamedService for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl Service<hyper::Request<Body>> for WatchService {
    type Response = hyper::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: hyper::Request<Body>) -> Self::Future {
        ready(Ok(self.open(request).unwrap_or_else(Status::into_http)))
    }
}

impl WatchService {
    fn open(&self, request: hyper::Request<Body>) -> Result<hyper::Response<Body>, Status> {
        let server = self.server.clone();
        let request = tonic::Request::from_http(request);
        let client = client_of(&request)?;
        client.memory.wait_without_timeout();
        let interrupted = server.interrupted(&client);
        let decoder = SmallBuffers::<WatchResponse, WatchRequest>::default().decoder();
        let watches = WatchStream {
            server: server.clone(),
            client,
            requests: Some(Streaming::new_request(
                decoder,
                request.into_inner(),
                None,
                Some(SMALL),
            )),
            subscription: server.dispatcher.subscribe(),
            watches: BTreeMap::new(),
            cancelled: BTreeMap::new(),
            next_id: 0,
            notices: VecDeque::new(),
            revision: 0,
            pending: Pending::new(),
            access_revision: 0,
            is_progress_requested: false,
            next_progress: None,
            end: None,
        };
        let frames = stream::unfold(Some((watches, interrupted.boxed())), |open| async move {
            let (mut watches, mut interrupted) = open?;
            let next = tokio::select! {
                next = watches.next() => next,
                status = &mut interrupted, if watches.end.is_none() => {
                    watches.finish(status);
                    watches.next().await
                }
            };
            Some(match next {
                Ok(response) => {
                    (Ok(Frame::data(grpc_frame(&response))), Some((watches, interrupted)))
                }
                Err(status) => (trailers(&status), None),
            })
        });
        let mut response = hyper::Response::new(Body::new(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(response)
    }
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

async fn next_request(
    requests: &mut Option<Streaming<WatchRequest>>,
) -> Result<WatchRequest, Status> {
    if let Some(open) = requests
        && let Some(request) = open.message().await?
    {
        return Ok(request);
    }
    *requests = None;
    pending().await
}

/// Sleeps until `time`, or forever if it is `None`.
async fn sleep_until_some(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

impl WatchStream {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            // A client may send a hundred thousand requests at once, so let other tasks run.
            tokio::task::coop::consume_budget().await;
            if let Some(notice) = self.notices.pop_front() {
                return Ok(notice);
            }
            if let Some(status) = self.end.take() {
                return Err(status);
            }
            if let Some((id, changes)) = self.pending.first_key_value() {
                if let Some(response) = self.next_events(*id, changes.clone()).await? {
                    return Ok(response);
                }
                continue;
            }
            self.report_progress();
            if !self.notices.is_empty() {
                continue;
            }
            tokio::select! {
                request = next_request(&mut self.requests) => self.handle(request?).await?,
                () = self.subscription.changed() => {}
                () = sleep_until_some(self.next_progress) => {}
            }
            self.begin_round()?;
        }
    }

    /// Ends the stream with an error, after which the client resumes its watches elsewhere.
    ///
    /// The client resumes each watch after the last revision that it heard about. For a quiet
    /// watch, that revision may have been compacted long ago, and the watch would be cancelled even
    /// though it missed nothing. So we first tell such watches how far they have got. We leave out
    /// those with unsent changes, which would otherwise skip them.
    fn finish(&mut self, status: Status) {
        self.end = Some(status);
        let Ok((store, pending)) = self.subscription.take() else { return };
        for (id, watch) in &self.watches {
            let is_current = !self.pending.contains_key(id) && !pending.contains_key(id);
            if is_current && watch.resumes_at <= store.compacted() {
                self.notices.push_back(self.notice(*id, store.revision()));
            }
        }
    }

    fn begin_round(&mut self) -> Result<(), Status> {
        let (store, pending) = self.subscription.take()?;
        self.revision = store.revision();
        self.pending = pending;
        if store.access().revision != self.access_revision {
            self.access_revision = store.access().revision;
            // Give every watch something pending, even if it is empty. That makes us check its
            // permissions, and cancel it if they are gone.
            let end = store.history().end();
            for id in self.watches.keys() {
                self.pending.entry(*id).or_insert(end..end);
            }
        }
        Ok(())
    }

    fn notice(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.server.header(revision), watch_id, ..WatchResponse::default() }
    }

    /// Sends the progress notifications that are due at the end of a round. A watch that starts at
    /// a revision we have not reached yet, because its client came from a node that is further
    /// ahead, gets none. Otherwise the client would later resume from too early a revision.
    fn report_progress(&mut self) {
        let revision = self.revision;
        let has_begun = |watch: &Watch| watch.filter.start <= revision + 1;
        if take(&mut self.is_progress_requested) && self.watches.values().all(has_begun) {
            self.notices.push_back(self.notice(NO_WATCH, revision));
        }
        if self.next_progress.is_none_or(|time| time > Instant::now()) {
            return;
        }
        self.next_progress = Some(Instant::now() + self.server.database.config().watch_progress);
        let header = self.server.header(revision);
        for (&watch_id, watch) in &mut self.watches {
            if watch.filter.request.progress_notify && watch.is_quiet && has_begun(watch) {
                self.notices.push_back(WatchResponse { header, watch_id, ..Default::default() });
            }
            watch.is_quiet = true;
        }
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        self.server.database.wait_for_store().await?;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let id = cancel.watch_id;
                self.subscription.remove(id);
                if self.watches.remove(&id).is_some() || self.cancelled.remove(&id).is_some() {
                    let notice = self.notice(id, self.server.database.store()?.revision());
                    self.notices.push_back(WatchResponse { canceled: true, ..notice });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.is_progress_requested = true;
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        // As in etcd, an empty key stands for the smallest possible one.
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        let caller = &self.client.caller;
        let may_read = |store: &Store| check_permission(store, caller, &request);
        let store = self.server.own_store_for(caller, may_read).await?;
        let span = Span::new(&request.key, &request.range_end);
        // A refusal only cancels this watch, and not the stream. The texts are etcd's, including
        // the way in which Go prints a status.
        let refusal = if request.start_revision < 0 {
            Some(COMPACTED.to_string())
        } else if let Err(status) = may_read(&store).map_err(Status::from) {
            Some(format!("rpc error: code = {:?} desc = {}", status.code(), status.message()))
        } else if !span.contains(&request.key) {
            Some("mvcc: watcher range is empty".to_string())
        } else if self.watches.contains_key(&request.watch_id) && request.watch_id != 0 {
            Some("mvcc: duplicate watch ID provided on the WatchStream".to_string())
        } else {
            None
        };
        let created = WatchResponse { created: true, ..self.notice(NO_WATCH, store.revision()) };
        if let Some(cancel_reason) = refusal {
            self.notices.push_back(WatchResponse { canceled: true, cancel_reason, ..created });
            return Ok(());
        }

        let watch_id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        self.notices.push_back(WatchResponse { watch_id, ..created });
        // We hold the keys three times: in the request, and as the dispatcher's range and prefix.
        let charge = self.client.memory.charge_small(WATCH_OVERHEAD + 3 * request.encoded_len());
        let start = match request.start_revision {
            0 => store.revision() + 1,
            revision => revision,
        };
        let compacted = store.compacted();
        if start < compacted {
            let notice = self.notice(watch_id, 0);
            let cancellation =
                WatchResponse { canceled: true, compact_revision: compacted, ..notice };
            self.notices.push_back(cancellation);
            self.cancelled.insert(watch_id, charge);
            return Ok(());
        }
        if request.progress_notify && self.next_progress.is_none() {
            self.next_progress =
                Some(Instant::now() + self.server.database.config().watch_progress);
        }
        self.subscription.add(watch_id, span, store.history().sequence_of(start)?);
        let filter = Arc::new(Filter { request, start, compacted });
        self.watches.insert(watch_id, Watch { filter, is_quiet: true, resumes_at: start, charge });
        Ok(())
    }

    fn unused_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Builds the next message for watch `id`, or returns `None` if no event is due after all.
    async fn next_events(
        &mut self, id: i64, changes: Range<Sequence>,
    ) -> Result<Option<WatchResponse>, Status> {
        let WatchStream { server, client, revision, .. } = &*self;
        let Some(watch) = self.watches.get(&id) else {
            self.pending.remove(&id);
            return Ok(None);
        };
        // When memory is short, we send one revision at a time. That is usually a small message,
        // which does not have to wait. A limit of 0 has that effect, because `next_part` always
        // takes at least one revision (or one fragment of it). We test for twice `MAX_EVENTS`,
        // because a message can overshoot its limit.
        let max_bytes =
            if client.memory.has_capacity_for_response(2 * MAX_EVENTS) { MAX_EVENTS } else { 0 };
        let filter = watch.filter.clone();
        let reader = client.clone();
        let build = move |store: &Store, allowance: &mut Allowance| {
            filter.next_part(store, &reader.caller, changes.clone(), max_bytes, allowance)
        };
        let part = server.respond_from_disk(client, build).await?;
        let header = server.header(part.header_revision(*revision));
        // This has to come after the `await`. `finish` may interrupt us there, and must still see
        // these changes as unsent.
        self.pending.remove(&id);
        let Part { response, rest } = part;
        let response = WatchResponse { header, watch_id: id, ..response };
        if response.canceled {
            self.subscription.remove(id);
            self.cancelled.extend(self.watches.remove(&id).map(|watch| (id, watch.charge)));
            return Ok(Some(response));
        }
        if !rest.is_empty() {
            self.pending.insert(id, rest);
        }
        let Some(Event { kv: Some(latest), .. }) = response.events.last() else { return Ok(None) };
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.is_quiet = false;
            watch.resumes_at = latest.mod_revision + 1;
        }
        Ok(Some(response))
    }
}

fn check_permission(
    store: &Store, caller: &Caller, request: &WatchCreateRequest,
) -> Result<(), Refusal> {
    store.access().check_keys(caller, Span::new(&request.key, &request.range_end), Type::Read)
}

impl Part {
    fn cancellation(response: WatchResponse) -> Part {
        Part { response: WatchResponse { canceled: true, ..response }, rest: 0..0 }
    }

    /// The revision to put in the header, in a round that sends changes up to `round`. Some clients
    /// resume after the header's revision when they reconnect, so it must not be ahead of what we
    /// have sent.
    fn header_revision(&self, round: i64) -> i64 {
        if self.response.canceled {
            // The watch may have missed changes, so we claim no progress at all.
            return 0;
        }
        let last_sent = self.response.events.last().and_then(|event| event.kv.as_ref());
        match last_sent {
            Some(kv) if !self.rest.is_empty() => kv.mod_revision,
            // The watch has had all of this round, or there is no event and we send nothing.
            _ => round,
        }
    }
}

impl Filter {
    fn wants(&self, change: &Change) -> bool {
        let filtered = if change.new.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        change.revision >= self.start
            && Span::new(&self.request.key, &self.request.range_end).contains(&change.key)
            && !self.request.filters.contains(&(filtered as i32))
    }

    /// The entry to send as `prev_kv`, if any.
    fn previous(&self, change: &Change) -> Option<Entry> {
        if self.request.prev_kv && change.revision > self.compacted { change.old } else { None }
    }

    /// Estimates the size of the event for `change`.
    fn event_bytes(&self, change: &Change) -> usize {
        let bytes = |entry: Entry| entry.response_bytes(&change.key, true);
        bytes(change.new.unwrap_or_default()) + self.previous(change).map_or(0, bytes)
    }

    fn event(&self, store: &Store, change: &Change) -> Result<Event, DiskError> {
        let previous = self.previous(change);
        let prev_kv = previous.map(|old| store.key_value(&change.key, &old)).transpose()?;
        let Some(entry) = &change.new else {
            let key = Bytes::copy_from_slice(&change.key);
            let kv = KeyValue { key, mod_revision: change.revision, ..KeyValue::default() };
            return Ok(Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv });
        };
        let kv = store.key_value(&change.key, entry)?;
        Ok(Event { r#type: EventType::Put as i32, kv: Some(kv), prev_kv })
    }

    /// Builds a message from the first of the `pending` changes, stopping once it exceeds
    /// `max_bytes`.
    fn next_part(
        &self, store: &Store, caller: &Caller, pending: Range<Sequence>, max_bytes: usize,
        allowance: &mut Allowance,
    ) -> Result<Part, store::Error> {
        let mut response = WatchResponse::default();
        if let Err(refusal) = check_permission(store, caller, &self.request) {
            response.cancel_reason = refusal.message;
            return Ok(Part::cancellation(response));
        }
        let end = pending.end;
        let Some(changes) = store.history().slice(pending.clone()) else {
            // A client may resume at a node that is behind, which then catches up from a snapshot.
            // If the changes that we never saw all precede the watch's start, it has missed nothing.
            let first_wanted = store.history().sequence_of(self.start)?;
            if self.start >= store.compacted() && first_wanted > pending.start {
                return Ok(Part { response, rest: first_wanted..end });
            }
            // These changes are gone. Tell the client the earliest revision that it can restart
            // from.
            response.compact_revision = store.compacted();
            return Ok(Part::cancellation(response));
        };
        let mut wanted = Vec::new();
        let mut bytes = 0;
        let mut rest = end..end;
        let mut latest_revision = 0;
        for (count, (sequence, change)) in pending.zip(changes).enumerate() {
            allowance.read_changes(1)?;
            let change = change?;
            let is_same_write = change.revision == latest_revision;
            if count >= MAX_CHANGES && !is_same_write {
                rest = sequence..end;
                break;
            }
            if !self.wants(&change) {
                continue;
            }
            // The events of one revision belong in one message, unless the client has said that it
            // can reassemble fragments. Even then we fill half of a small message first, or a
            // `max_bytes` of 0 would give each event a fragment of its own.
            let may_split = !is_same_write || (self.request.fragment && bytes > SMALL / 2);
            if bytes > max_bytes && may_split {
                response.fragment = is_same_write;
                rest = sequence..end;
                break;
            }
            bytes += self.event_bytes(&change);
            latest_revision = change.revision;
            // Once we are over the allowance, we only keep counting to learn how much to ask for.
            if allowance.has(bytes) {
                wanted.push(change);
            }
        }
        allowance.add_to_response(bytes)?;
        for change in &wanted {
            response.events.push(self.event(store, change)?);
        }
        Ok(Part { response, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request as Op;
    use crate::proto::etcdserverpb::{CompactRequest, PutRequest, RequestOp, TxnRequest};
    use crate::proto::kv::Command;
    use crate::proto::kv::command::Action;
    use crate::store::own_command;
    use crate::store::{DurableStore, Retention};
    use little_raft_cluster::Store as _;
    use tempfile::TempDir;

    #[test]
    fn a_snapshot_only_cancels_a_watch_that_needs_compacted_revisions() {
        let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
        let mut leader = DurableStore::open(dirs[0].path()).unwrap();
        let put = Op::RequestPut(PutRequest { key: "a".into(), ..PutRequest::default() });
        let success = vec![RequestOp { request: Some(put) }];
        let mut actions = vec![Action::Txn(TxnRequest { success, ..TxnRequest::default() }); 5];
        actions.push(Action::Compact(CompactRequest { revision: 5, physical: false }));
        for action in actions {
            let command = Command { response_limit: 1000, ..own_command(action) };
            let retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 20 };
            leader.apply_batch(vec![command.encode_to_vec().into()], retention).unwrap();
        }
        let mut snapshot = Vec::new();
        leader.store().export(&mut snapshot).unwrap();
        let mut follower = DurableStore::open(dirs[1].path()).unwrap();
        let seen = follower.store().history().end();
        follower.restore(&mut &snapshot[..]).unwrap();
        let store = follower.store();

        let revisions_from = |start| {
            let request = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
            let filter = Filter { request, start, compacted: 0 };
            let mut pending = seen..store.history().end();
            let mut revisions = Vec::new();
            while !pending.is_empty() {
                let allowance = &mut Allowance::new(MAX_EVENTS, MAX_EVENTS);
                let Part { response, rest } =
                    filter.next_part(store, &Caller::default(), pending, 0, allowance).unwrap();
                if response.canceled {
                    return Err(response.compact_revision);
                }
                revisions.extend(response.events.into_iter().map(|it| it.kv.unwrap().mod_revision));
                pending = rest;
            }
            Ok(revisions)
        };
        assert_eq!(revisions_from(4), Err(5));
        assert_eq!(revisions_from(5), Ok(vec![5, 6]));
        assert_eq!(revisions_from(7), Ok(vec![]));
    }
}
