//! Reads request bodies, keeping them within the memory budget.

use crate::api::{NEVER_RETRY, RETRY_PUSHBACK};
use crate::budget::{Charge, RequestMemory, SMALL};
use crate::proto::grpc_frame_length;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::metadata::MetadataValue;

/// How long a request's body may take to arrive. This is generous, and only there so that a silent
/// client cannot hold on to a partial request indefinitely.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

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
            return Err(too_large(length.min(limit), framing));
        }
        if length > limit {
            drop(bytes);
            discard(body, limit).await;
            return Err(too_large(limit, framing));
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

/// Reads and drops the rest of a body, because an HTTP/1 client will not read our error until it has
/// finished sending. We give up at four times `limit`, which is arbitrary, so that a client cannot
/// keep us reading.
pub(super) async fn discard(mut body: Incoming, limit: usize) {
    let reading = async {
        let mut discarded = 0;
        while discarded < 4 * limit
            && let Some(Ok(frame)) = body.frame().await
        {
            discarded += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    let _ = timeout(BODY_TIMEOUT, reading).await;
}

/// The error for an oversized body. In gRPC, we use `RESOURCE_EXHAUSTED` like etcd. That code also
/// means "overloaded", so we add metadata that tells the client not to retry. In plain HTTP, that
/// code would become 429, which invites a retry, so we use `INVALID_ARGUMENT` there.
fn too_large(limit: usize, framing: Framing) -> Status {
    let message = format!("the request body is larger than {limit} bytes");
    if matches!(framing, Framing::Http) {
        return Status::invalid_argument(message);
    }
    let mut status = Status::resource_exhausted(message);
    status.metadata_mut().insert(RETRY_PUSHBACK, MetadataValue::from_static(NEVER_RETRY));
    status
}
