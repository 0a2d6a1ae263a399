//! Reads request bodies and writes response bodies, keeping both within the memory budget.

use crate::api::Client;
use crate::budget::{Charge, RequestMemory, SMALL};
use crate::http::connections::Busy;
use crate::http::metrics::GrpcCall;
use crate::proto::grpc_frame_length;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

/// How long a request's body may take to arrive. This is generous, and only there so that a silent
/// client cannot hold on to a partial request indefinitely.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// We hand a response to the connection in pieces of this size. HTTP/1 copies what it is given, and
/// that copy is outside the budget. It also lets us see whether the client is still reading.
pub(super) const PIECE: usize = 64 << 10;

/// How we learn the length of a body before it has arrived.
#[derive(Clone, Copy)]
pub(super) enum Framing {
    /// From `Content-Length`, if there is one.
    Http,
    /// From the prefix of its only gRPC message.
    Grpc,
}

/// A complete request body. Keep it until the request has been answered, because it holds the
/// charge.
pub(super) struct Received {
    pub(super) bytes: Bytes,
    _charge: Option<Charge>,
}

/// Reads a body of at most `limit` bytes. Once it turns out to be large, we stop reading until the
/// budget has room for all of it.
pub(super) async fn receive(
    body: Incoming, framing: Framing, limit: usize, memory: &RequestMemory,
) -> Result<Received, Status> {
    let too_slow = |_| Status::deadline_exceeded("the body took too long to arrive");
    timeout(BODY_TIMEOUT, collect(body, framing, limit, memory)).await.map_err(too_slow)?
}

async fn collect(
    mut body: Incoming, framing: Framing, limit: usize, memory: &RequestMemory,
) -> Result<Received, Status> {
    let content_length = body.size_hint().exact().and_then(|length| usize::try_from(length).ok());
    let mut bytes = BytesMut::new();
    let mut large: Option<Charge> = None;
    let mut _small = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Status::invalid_argument("the body ended early"))?;
        let Some(data) = frame.data_ref() else { continue };
        bytes.extend_from_slice(data);
        let announced = match framing {
            Framing::Http => content_length,
            Framing::Grpc => grpc_frame_length(&bytes),
        };
        // If we do not know the length, we have to reserve memory for the worst case.
        let length = announced.unwrap_or(limit);
        if bytes.len() > length.min(limit) {
            return Err(too_large(length.min(limit)));
        }
        if length > limit {
            // An HTTP/1 client will not read our error until it has finished sending.
            drop(bytes);
            discard(body, limit).await;
            return Err(too_large(limit));
        }
        if bytes.len() <= SMALL {
            _small = Some(memory.charge_small(bytes.len()));
        } else if large.is_none() {
            large = Some(memory.charge_request(length).await?);
            bytes.reserve(announced.map_or(0, |length| length - bytes.len()));
        }
    }
    if let Some(charge) = &mut large {
        memory.request_has_arrived(charge);
    }
    Ok(Received { bytes: bytes.freeze(), _charge: large })
}

/// Reads and drops the rest of a body. We give up at four times `limit`, which is arbitrary, so
/// that a client cannot keep us reading.
async fn discard(mut body: Incoming, limit: usize) {
    let mut discarded = 0;
    while discarded < 4 * limit
        && let Some(Ok(frame)) = body.frame().await
    {
        discarded += frame.data_ref().map_or(0, Bytes::len);
    }
}

fn too_large(limit: usize) -> Status {
    Status::resource_exhausted(format!("the request body is larger than {limit} bytes"))
}

/// A response body whose bytes stay charged to the budget until they have been sent.
pub(super) struct Outgoing {
    body: Body,
    /// The part of the current frame that the connection has not taken yet.
    rest: Bytes,
    client: Arc<Client>,
    call: Option<GrpcCall>,
    _busy: Busy,
}

impl Outgoing {
    pub(super) fn new(
        body: Body, client: Arc<Client>, call: Option<GrpcCall>, busy: Busy,
    ) -> Outgoing {
        Outgoing { body, rest: Bytes::new(), client, call, _busy: busy }
    }
}

impl HttpBody for Outgoing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>, context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            if let Some(call) = &mut self.call {
                call.observe(&frame);
            }
            match frame.into_data() {
                Ok(data) => self.rest = self.client.memory.charge_frame(data),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        self.client.memory.note_progress();
        let piece = match self.rest.len() > PIECE {
            true => self.rest.split_to(PIECE),
            false => std::mem::take(&mut self.rest),
        };
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.body.size_hint().exact() {
            Some(length) => SizeHint::with_exact(length + self.rest.len() as u64),
            None => SizeHint::new(),
        }
    }
}
