//! Watches: the changes of keys, as they happen and from the past. One stream can have many of them.

use crate::api::{Answer, Answers, Server};
use crate::database::Failure;
use crate::proto::etcdserverpb::event::EventType;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::watch_server::Watch;
use crate::proto::etcdserverpb::{
    Event, KeyValue, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::proto::kv::command::Caller;
use crate::store::{Change, Span, Store, key_value};
use bytes::Bytes;
use futures_util::StreamExt;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// A watch that asks for progress gets it when it was sent nothing for this long.
const PROGRESS: Duration = Duration::from_secs(60);
/// A message gets no further events when it has this many bytes. Most clients take in 4 MB.
const MAX_EVENTS: usize = 1 << 20;
/// Answers that wait for a slow client. Its changes wait in the store.
const QUEUE: usize = 4;
const DENIED: &str = "etcdserver: permission denied";
/// The id in answers that belong to no watch.
const NO_WATCH: i64 = -1;

/// The watches of one stream.
struct Watches {
    server: Arc<Server>,
    caller: Option<Caller>,
    watches: BTreeMap<i64, Watched>,
    /// Watches that this node has ended. Clients cancel them as well, and wait for the answer.
    ended: BTreeSet<i64>,
    next_id: i64,
    answers: mpsc::Sender<Result<WatchResponse, Status>>,
}

/// One watch.
struct Watched {
    request: WatchCreateRequest,
    /// The first revision that was not sent yet.
    next: i64,
    latest_answer: Instant,
}

/// The events of one message.
struct Part {
    events: Vec<Event>,
    /// The revision in its header. Some clients go on after it when they have lost their connection.
    complete_until: i64,
    /// The next part continues the same revision. Clients put such parts together first.
    fragment: bool,
}

#[tonic::async_trait]
impl Watch for Arc<Server> {
    type WatchStream = Answers<WatchResponse>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Answer<Self::WatchStream> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let needs_leader = request.metadata().get("hasleader").is_some_and(|value| value == "true");
        let (answers, receiver) = mpsc::channel(QUEUE);
        let watches = Watches {
            server: self.clone(),
            caller,
            watches: BTreeMap::new(),
            ended: BTreeSet::new(),
            next_id: 0,
            answers: answers.clone(),
        };
        let requests = request.into_inner();
        let server = self.clone();
        tokio::spawn(async move {
            let status = tokio::select! {
                Err(status) = watches.run(requests) => status,
                () = answers.closed() => return,
                status = server.stopped() => status,
                () = server.database.lost_leader(), if needs_leader => Failure::NoLeader.into(),
            };
            let _ = answers.send(Err(status)).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver).boxed()))
    }
}

impl Watches {
    async fn run(mut self, mut requests: Streaming<WatchRequest>) -> Result<(), Status> {
        let mut changes = self.server.database.follow();
        let mut has_requests = true;
        loop {
            let progress_at = self.next_progress();
            tokio::select! {
                request = requests.message(), if has_requests => match request {
                    Ok(Some(request)) => self.take(request).await?,
                    Ok(None) => has_requests = false,
                    Err(status) => return Err(status),
                },
                changed = changes.changed() => {
                    changed?;
                    let latest = self.server.database.store()?;
                    self.send_events(&latest).await?;
                }
                () = sleep_until(progress_at) => self.send_progress().await?,
            }
        }
    }

    /// When a watch must get a message although nothing has changed.
    fn next_progress(&self) -> Instant {
        let waiting = self.watches.values().filter(|watched| watched.request.progress_notify);
        let latest = waiting.map(|watched| watched.latest_answer).min();
        latest.unwrap_or_else(Instant::now) + PROGRESS
    }

    /// Tells watches that there was nothing for them up to the present revision. This node knows that it is the present
    /// one, and has sent everything before it.
    async fn send_progress(&mut self) -> Result<(), Status> {
        let Ok(latest) = self.server.database.read().await else {
            // Nothing can be promised now. The next attempt comes after the usual time.
            self.watches.values_mut().for_each(|watched| watched.latest_answer = Instant::now());
            return Ok(());
        };
        self.send_events(&latest).await?;
        let now = Instant::now();
        let mut answers = Vec::new();
        for (id, watched) in &mut self.watches {
            if watched.request.progress_notify && now >= watched.latest_answer + PROGRESS {
                watched.latest_answer = now;
                let header = self.server.header(latest.revision());
                answers.push(WatchResponse { header, watch_id: *id, ..WatchResponse::default() });
            }
        }
        for answer in answers {
            send(&self.answers, answer).await?;
        }
        Ok(())
    }

    async fn take(&mut self, request: WatchRequest) -> Result<(), Status> {
        // A node that has lost the others would answer with an old revision.
        let store = self.server.database.read().await?;
        let header = self.server.header(store.revision());
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                self.create(create, &store).await?;
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                let watch_id = cancel.watch_id;
                if self.watches.remove(&watch_id).is_some() || self.ended.remove(&watch_id) {
                    let canceled = true;
                    send(
                        &self.answers,
                        WatchResponse { header, watch_id, canceled, ..Default::default() },
                    )
                    .await?;
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                // First everything that the answer promises.
                self.send_events(&store).await?;
                send(
                    &self.answers,
                    WatchResponse { header, watch_id: NO_WATCH, ..Default::default() },
                )
                .await?;
            }
            None => {}
        }
        Ok(())
    }

    async fn create(
        &mut self, mut request: WatchCreateRequest, store: &Store,
    ) -> Result<(), Status> {
        let header = self.server.header(store.revision());
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        let span = Span::new(&request.key, &request.range_end);
        let permitted = store.access().check_keys(self.caller.as_ref(), span, Type::Read);
        let reason = if let Err(status) = permitted.map_err(Status::from) {
            &format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
        } else if !matches!(&request.range_end[..], [] | [0]) && request.key >= request.range_end {
            "mvcc: watcher range is empty"
        } else if self.watches.contains_key(&request.watch_id) && request.watch_id != 0 {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else {
            ""
        };
        let mut answer = WatchResponse { header, created: true, ..WatchResponse::default() };
        if !reason.is_empty() {
            answer.watch_id = NO_WATCH;
            answer.canceled = true;
            answer.cancel_reason = reason.to_string();
            return send(&self.answers, answer).await;
        }
        let mut id = request.watch_id;
        if id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        }
        answer.watch_id = id;
        send(&self.answers, answer).await?;
        let next = match request.start_revision {
            ..=0 => store.revision() + 1,
            revision => revision,
        };
        self.watches.insert(id, Watched { request, next, latest_answer: Instant::now() });
        self.send_events(store).await
    }

    /// Sends to all watches what they have not got yet.
    async fn send_events(&mut self, store: &Store) -> Result<(), Status> {
        let mut ended = Vec::new();
        for (&watch_id, watched) in &mut self.watches {
            if watched.next > store.revision() {
                continue;
            }
            let span = Span::new(&watched.request.key, &watched.request.range_end);
            let caller = self.caller.as_ref();
            let is_permitted = store.access().check_keys(caller, span, Type::Read).is_ok();
            if watched.next < store.compacted() || !is_permitted {
                let mut answer = WatchResponse { watch_id, canceled: true, ..Default::default() };
                answer.header = self.server.header(0);
                if is_permitted {
                    // The client has to begin again, with this revision at the earliest.
                    answer.compact_revision = store.compacted();
                } else {
                    answer.cancel_reason = DENIED.to_string();
                }
                ended.push(answer);
                continue;
            }
            let mut has_sent = false;
            for Part { events, complete_until, fragment } in watched.events(store) {
                let header = self.server.header(complete_until);
                let answer =
                    WatchResponse { header, watch_id, events, fragment, ..Default::default() };
                send(&self.answers, answer).await?;
                has_sent = true;
            }
            if has_sent {
                watched.latest_answer = Instant::now();
            }
            watched.next = store.revision() + 1;
        }
        for answer in ended {
            self.watches.remove(&answer.watch_id);
            self.ended.insert(answer.watch_id);
            send(&self.answers, answer).await?;
        }
        Ok(())
    }
}

async fn send(
    answers: &mpsc::Sender<Result<WatchResponse, Status>>, answer: WatchResponse,
) -> Result<(), Status> {
    answers.send(Ok(answer)).await.map_err(|_| Status::cancelled("the client is gone"))
}

impl Watched {
    fn wants(&self, change: &Change) -> bool {
        let filtered = if change.new.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        Span::new(&self.request.key, &self.request.range_end).contains(&change.key)
            && !self.request.filters.contains(&(filtered as i32))
    }

    fn event(&self, change: &Change, store: &Store) -> Event {
        let (kind, kv) = match &change.new {
            Some(entry) => (EventType::Put, key_value(&change.key, entry)),
            None => {
                let key = Bytes::copy_from_slice(&change.key);
                (
                    EventType::Delete,
                    KeyValue { key, mod_revision: change.revision, ..KeyValue::default() },
                )
            }
        };
        let is_known = change.revision > store.compacted();
        let prev_kv = if self.request.prev_kv && is_known { change.previous() } else { None };
        Event { r#type: kind as i32, kv: Some(kv), prev_kv }
    }

    /// The events for this watch. Each part is made when it is needed, because the client may read slowly.
    fn events(&self, store: &Store) -> impl Iterator<Item = Part> {
        let mut changes = store.changes(self.next).filter(|change| self.wants(change)).peekable();
        iter::from_fn(move || {
            let mut events = Vec::new();
            let mut bytes = 0;
            let mut latest = 0;
            while let Some(&change) = changes.peek() {
                let is_same_write = change.revision == latest;
                // Only clients that have asked for it can put the parts of one write together.
                if bytes > MAX_EVENTS && (!is_same_write || self.request.fragment) {
                    return Some(Part { events, complete_until: latest, fragment: is_same_write });
                }
                let event = self.event(change, store);
                bytes += event.encoded_len();
                latest = change.revision;
                events.push(event);
                changes.next();
            }
            let complete_until = store.revision();
            (!events.is_empty()).then_some(Part { events, complete_until, fragment: false })
        })
    }
}
