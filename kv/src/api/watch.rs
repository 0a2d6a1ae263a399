//! Watches: the changes of keys, as they happen and from the past. A stream can have many of them.
//!
//! A stream works in rounds. A round sends each watch its changes up to one revision, and only then
//! reports progress. Each message is built when the client can take it.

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

/// A message gets no further events when it has this many bytes. Most clients take in 4 MB.
const MAX_EVENTS: usize = 1 << 20;
/// After so many changes from the history, other watches and requests have their turn.
const MAX_CHANGES: usize = 10_000;
/// About how many bytes a watch needs beside the copies of its keys.
const WATCH_OVERHEAD: usize = 512;
/// The id in responses that belong to no watch.
const NO_WATCH: i64 = -1;

/// The gRPC service. It frames its messages itself, because the encoder of `tonic` would keep the
/// buffer of the largest message for as long as the stream lives.
#[derive(Clone)]
pub(super) struct WatchService {
    pub(super) server: Arc<Server>,
}

/// The watches of one stream.
struct WatchStream {
    server: Arc<Server>,
    client: Arc<Client>,
    /// None when the client has sent its last request.
    requests: Option<Streaming<WatchRequest>>,
    subscription: Subscription,
    watches: BTreeMap<i64, Watch>,
    /// Watches that this node has cancelled. Clients cancel them as well, and wait for the
    /// response.
    cancelled: BTreeMap<i64, SmallCharge>,
    next_id: i64,
    /// Responses without events, which leave before the next events.
    notices: VecDeque<WatchResponse>,
    /// The revision up to which this round sends changes.
    revision: i64,
    /// What this round has not sent yet.
    pending: Pending,
    /// The revision of the permissions with which all watches were last checked.
    access_revision: u64,
    is_progress_requested: bool,
    /// When quiet watches are next told their progress. None if none has asked for that.
    next_progress: Option<Instant>,
    /// The error with which the stream ends once the `notices` have left.
    end: Option<Status>,
}

/// One watch.
struct Watch {
    filter: Arc<Filter>,
    /// It was sent no event since the last progress notification.
    is_quiet: bool,
    /// The revision after that of its latest event, or its start if it has had none.
    resumes_at: i64,
    charge: SmallCharge,
}

/// Which events a watch gets.
struct Filter {
    request: WatchCreateRequest,
    /// The first revision that it wants.
    start: i64,
    /// The oldest readable revision when it began. What came before that is not shown as `prev_kv`.
    compacted: i64,
}

/// The next message for a watch.
struct Part {
    response: WatchResponse,
    /// The pending changes after it.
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

async fn reach(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}

impl WatchStream {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            // A client may send a hundred thousand requests at once, and the thread serves others too.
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
                () = reach(self.next_progress) => {}
            }
            self.begin_round()?;
        }
    }

    /// Ends the stream with an error, after which the client resumes its watches elsewhere.
    ///
    /// It resumes each one after the last revision that it heard of. For a quiet watch, that may have
    /// been compacted long ago, and it would be cancelled although it has missed nothing. So we tell
    /// such watches how far they have come. Those with unsent changes must not skip them.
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
            // Permissions are checked before each message, also before an empty one.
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

    /// At the end of a round: tells that everything up to its revision was sent. A watch that began
    /// at a node which is further ahead is told nothing, or it would go on from too early a
    /// revision.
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
                    let notice =
                        self.notice(id, self.server.database.own_store().await?.revision());
                    self.notices.push_back(WatchResponse { canceled: true, ..notice });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.server.database.own_store().await?;
                self.is_progress_requested = true;
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        let caller = &self.client.caller;
        let may_read = |store: &Store| check_permission(store, caller, &request);
        let store = self.server.own_store_for(caller, may_read).await?;
        let span = Span::new(&request.key, &request.range_end);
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

    /// The next message for a watch, if any of these changes is an event for it.
    async fn next_events(
        &mut self, id: i64, changes: Range<Sequence>,
    ) -> Result<Option<WatchResponse>, Status> {
        let WatchStream { server, client, revision, .. } = &*self;
        let Some(watch) = self.watches.get(&id) else {
            self.pending.remove(&id);
            return Ok(None);
        };
        // While the budget is full, one write at a time is most likely small enough not to wait.
        let max_bytes =
            if client.memory.has_capacity_for_response(2 * MAX_EVENTS) { MAX_EVENTS } else { 0 };
        let filter = watch.filter.clone();
        let reader = client.clone();
        let build = move |store: &Store, allowance: &mut Allowance| {
            filter.next_part(store, &reader.caller, changes.clone(), max_bytes, allowance)
        };
        let part = server.respond_from_disk(client, build).await?;
        let header = server.header(part.complete_until().unwrap_or(*revision));
        // Not before now, because `finish` may interrupt us, and has to see what was not sent.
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

    /// The revision for the header, unless the watch has the whole round with this part. Some
    /// clients go on after that revision when they have lost their connection.
    fn complete_until(&self) -> Option<i64> {
        if self.response.canceled {
            return Some(0);
        }
        if self.rest.is_empty() {
            return None;
        }
        Some(self.response.events.last()?.kv.as_ref()?.mod_revision)
    }
}

impl Filter {
    fn wants(&self, change: &Change) -> bool {
        let filtered = if change.new.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        change.revision >= self.start
            && Span::new(&self.request.key, &self.request.range_end).contains(&change.key)
            && !self.request.filters.contains(&(filtered as i32))
    }

    /// The old entry, if the event shows it.
    fn previous(&self, change: &Change) -> Option<Entry> {
        if self.request.prev_kv && change.revision > self.compacted { change.old } else { None }
    }

    /// About how many bytes an event has.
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

    /// The first events among these changes: a message gets no more once it has `max_bytes`.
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
            // The client has to begin again, with this revision at the earliest.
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
            // Only clients that have asked for it can put the parts of one write together.
            let may_split = !is_same_write || (self.request.fragment && bytes > SMALL / 2);
            if bytes > max_bytes && may_split {
                response.fragment = is_same_write;
                rest = sequence..end;
                break;
            }
            bytes += self.event_bytes(&change);
            latest_revision = change.revision;
            // Otherwise this only finds out how much capacity is needed.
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
