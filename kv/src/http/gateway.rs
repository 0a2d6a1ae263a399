//! etcd's JSON API, under `/v3/`.
//!
//! There is no code here for individual methods. We use protobuf reflection to turn the JSON into a
//! gRPC request, pass that to the same services that gRPC clients reach, and turn the response back
//! into JSON. A streaming response becomes one JSON object per line.
//!
//! Reflection is slow: a list of half a million keys takes seconds to convert. So we convert large
//! responses on other threads. Otherwise every client of this node would wait for the list, and
//! short leases would expire because their renewals could not get through.

use crate::api::{Client, run_blocking};
use crate::budget::SMALL;
use crate::http::admission::Senders;
use crate::http::{Response, json_response, response};
use crate::proto::{GRPC_PREFIX, grpc_frame, grpc_frame_length};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderMap, TE};
use hyper::{Request, StatusCode};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};

/// The largest JSON request, in bytes. Base64 makes the largest transaction a third bigger, and the
/// rest is headroom for field names.
pub(super) const MAX_JSON: usize = 4 << 20;
/// How many large responses we convert at a time. This is a reasonable guess: two huge lists do not
/// block the rest, and many cannot swamp the machine.
const CONVERTING_THREADS: usize = 4;

/// Maps each path under `/v3/` to its gRPC service and method.
const PATHS: [(&str, &str); 50] = [
    ("kv/range", "etcdserverpb.KV/Range"),
    ("kv/put", "etcdserverpb.KV/Put"),
    ("kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "etcdserverpb.KV/Txn"),
    ("kv/compaction", "etcdserverpb.KV/Compact"),
    ("watch", "etcdserverpb.Watch/Watch"),
    ("lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "v3lockpb.Lock/Lock"),
    ("lock/unlock", "v3lockpb.Lock/Unlock"),
    ("election/campaign", "v3electionpb.Election/Campaign"),
    ("election/proclaim", "v3electionpb.Election/Proclaim"),
    ("election/leader", "v3electionpb.Election/Leader"),
    ("election/observe", "v3electionpb.Election/Observe"),
    ("election/resign", "v3electionpb.Election/Resign"),
];

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let protocols = include_bytes!(concat!(env!("OUT_DIR"), "/protocols"));
    DescriptorPool::decode(protocols.as_slice()).unwrap_or_default()
});

/// All gRPC methods that we serve.
pub(super) fn grpc_methods() -> Vec<MethodDescriptor> {
    POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

pub(super) struct Gateway {
    grpc: Routes,
    methods: HashMap<&'static str, MethodDescriptor>,
    /// Limits the threads that convert large responses.
    converting: Arc<Semaphore>,
}

impl Gateway {
    pub(super) fn new(grpc: Routes) -> Gateway {
        let mut methods = HashMap::new();
        for (path, name) in PATHS {
            let service = name.split_once('/').and_then(|(service, name)| {
                POOL.get_service_by_name(service)?.methods().find(|method| method.name() == name)
            });
            methods.extend(service.map(|method| (path, method)));
        }
        Gateway { grpc, methods, converting: Arc::new(Semaphore::new(CONVERTING_THREADS)) }
    }

    /// Who may call the method at `path`. Anybody may open a stream of requests, because such a
    /// method reports a missing token in its responses, as it does in gRPC.
    pub(super) fn senders(&self, path: &str) -> Senders {
        match self.methods.get(path) {
            Some(method) if !method.is_client_streaming() => Senders::of(&grpc_path(method)),
            _ => Senders::Anybody,
        }
    }

    pub(super) async fn handle(
        &self, path: &str, client: &Arc<Client>, body: &[u8],
    ) -> Result<Response, Status> {
        let Some(method) = self.methods.get(path) else {
            return Err(Status::not_found(format!("there is no method at {path:?}")));
        };
        let frames = read_messages(method, body);
        let frames = frames.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let request = grpc_request(method, client, frames)?;
        let Ok(reply) = self.grpc.clone().call(request).await;
        if let Some(status) = failed(reply.headers()) {
            return Err(status);
        }
        let mut messages = Messages {
            body: reply.into_body(),
            rest: BytesMut::new(),
            method: method.clone(),
            client: client.clone(),
            converting: self.converting.clone(),
        };
        if !method.is_server_streaming() {
            let message = messages
                .next()
                .await
                .unwrap_or_else(|| Err(Status::internal("there was no response")))?;
            return Ok(response("application/json", message));
        }
        // Clients take 200 to mean that their lease was renewed or their snapshot has begun, so we wait
        // for the first message before we choose the status. A watcher may have none for a long time.
        let first = match method.name() {
            "Watch" | "Observe" => None,
            _ => messages.next().await.transpose()?,
        };
        let rest = stream::unfold(Some(messages), |messages| async {
            let mut messages = messages?;
            Some(match messages.next().await? {
                Ok(line) => (line, Some(messages)),
                Err(status) => (format!("{}\n", json!({ "error": error_body(&status) })), None),
            })
        });
        let to_frame = |line| Ok::<_, Infallible>(Frame::data(Bytes::from(line)));
        let lines = stream::iter(first).chain(rest).map(to_frame);
        let mut response = response("application/json", "");
        *response.body_mut() = Body::new(StreamBody::new(lines.boxed()));
        Ok(response)
    }
}

/// Converts JSON to the body of a gRPC request. Only a streaming method takes several messages.
fn read_messages(method: &MethodDescriptor, json: &[u8]) -> serde_json::Result<Bytes> {
    let json = if matches!(json.trim_ascii(), b"" | b"null") { b"{}" } else { json };
    let most = if method.is_client_streaming() { usize::MAX } else { 1 };
    let mut frames = BytesMut::new();
    for value in serde_json::Deserializer::from_slice(json).into_iter().take(most) {
        let mut value: Value = value?;
        remove_ignored(&mut value, &Kind::Message(method.input()));
        frames.extend_from_slice(&grpc_frame(&DynamicMessage::deserialize(method.input(), value)?));
    }
    Ok(frames.freeze())
}

/// Removes what etcd ignores: unknown fields, and line breaks in base64. `prost_reflect` has an
/// option to skip unknown fields, but it skips unknown enum values too, and would silently read a
/// misspelled `NOT_EQUAL` as `EQUAL`. See `testing/findings/prost-reflect-unknown-enum.sh`.
fn remove_ignored(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::Array(list), _) => list.iter_mut().for_each(|entry| remove_ignored(entry, kind)),
        (Value::String(text), Kind::Bytes) => text.retain(|letter| !matches!(letter, '\r' | '\n')),
        (Value::Object(fields), Kind::Message(message)) => fields.retain(|name, value| {
            let field = message.get_field_by_json_name(name).or(message.get_field_by_name(name));
            field.inspect(|field| remove_ignored(value, &field.kind())).is_some()
        }),
        _ => {}
    }
}

fn grpc_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn grpc_request(
    method: &MethodDescriptor, client: &Arc<Client>, frames: Bytes,
) -> Result<Request<Body>, Status> {
    let mut request = Request::post(grpc_path(method))
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(Body::new(Full::new(frames)))
        .map_err(|error| Status::internal(error.to_string()))?;
    request.extensions_mut().insert(client.clone());
    Ok(request)
}

/// Splits the body of a gRPC response into its messages, and converts them to JSON.
struct Messages {
    body: Body,
    rest: BytesMut,
    method: MethodDescriptor,
    client: Arc<Client>,
    converting: Arc<Semaphore>,
}

impl Messages {
    async fn next(&mut self) -> Option<Result<String, Status>> {
        loop {
            if let Some(message) = self.take_message() {
                return Some(self.convert(message).await);
            }
            let frame = match self.body.frame().await? {
                Ok(frame) => frame,
                Err(status) => return Some(Err(status)),
            };
            match frame.into_data() {
                Ok(data) => self.rest.extend_from_slice(&data),
                Err(frame) => return frame.trailers_ref().and_then(failed).map(Err),
            }
        }
    }

    /// Takes the next message out of the buffer, if all of it has arrived.
    fn take_message(&mut self) -> Option<Bytes> {
        let length = grpc_frame_length(&self.rest)?;
        if self.rest.len() < length {
            return None;
        }
        let frame = self.rest.split_to(length).freeze();
        if self.rest.is_empty() {
            // Free the buffer, or a quiet stream would hold on to the space of its largest message.
            self.rest = BytesMut::new();
        }
        Some(frame.slice(GRPC_PREFIX..))
    }

    async fn convert(&mut self, message: Bytes) -> Result<String, Status> {
        if message.len() <= SMALL {
            return to_json(&self.method, &message);
        }
        // The client has nothing to read yet, so it must not be evicted for reading nothing. The
        // thread keeps the charges, because it goes on even if the client disconnects.
        let charges = self.client.memory.detach();
        let method = self.method.clone();
        let work = move || (to_json(&method, &message), charges);
        let (json, charges) = run_blocking(&self.converting, work).await?;
        for charge in charges {
            self.client.memory.attach(charge);
        }
        json
    }
}

/// Converts one message of a response to JSON. For a streaming method, the result is a whole line.
fn to_json(method: &MethodDescriptor, message: &[u8]) -> Result<String, Status> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true);
    let internal = |error: String| Status::internal(format!("cannot encode the response: {error}"));
    let value = DynamicMessage::decode(method.output(), message)
        .map_err(|error| internal(error.to_string()))?
        .serialize_with_options(serde_json::value::Serializer, &options)
        .map_err(|error| internal(error.to_string()))?;
    let json = serde_json::to_string(&value).map_err(|error| internal(error.to_string()))?;
    Ok(if method.is_server_streaming() { format!("{{\"result\":{json}}}\n") } else { json })
}

/// The error in the headers or trailers of a gRPC response, if there is one.
fn failed(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

pub(super) fn status_code(status: &Status) -> StatusCode {
    match status.code() {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        // The request may have taken effect, whereas 503 tells clients that it is safe to retry.
        Code::Unavailable if status.message() == crate::api::TIMED_OUT => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) fn error_body(status: &Status) -> Value {
    json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() })
}

/// An HTTP error response, with the JSON body that etcd's clients expect.
pub(super) fn failure(status: &Status) -> Response {
    let mut response = json_response(&error_body(status));
    *response.status_mut() = status_code(status);
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Budget;
    use crate::proto::etcdserverpb::{KeyValue, RangeResponse};
    use crate::proto::kv::Caller;
    use futures_util::FutureExt;
    use std::pin::pin;
    use std::time::Duration;

    #[tokio::test]
    async fn a_large_response_is_converted_on_another_thread_and_its_client_is_not_blamed() {
        const BYTES: usize = 1 << 20;
        let budget = Budget::new(BYTES, Duration::from_secs(60));
        let account = budget.open_account();
        let client = Arc::new(Client {
            caller: Caller::default(),
            memory: account.begin_request(),
            keep_open: Box::new(|| true),
            address: std::net::Ipv4Addr::LOCALHOST.into(),
            needs_auth_enabled: false,
            has_certificate: false,
            requires_leader: false,
        });
        // Our response takes half of its share, another takes the rest, and a third has to wait.
        client.memory.attach(client.memory.charge_response(BYTES).await.unwrap());
        let other = budget.open_account().begin_request();
        let _charge = other.charge_response(BYTES).await.unwrap();
        let mut waiting = pin!(other.charge_response(BYTES));
        assert!(waiting.as_mut().now_or_never().is_none());
        let is_evicted_after_ten_checks = || {
            for _ in 0..10 {
                budget.evict_slow_connections();
            }
            account.evicted().now_or_never().is_some()
        };

        let kv = KeyValue { value: vec![0; 3 * SMALL].into(), ..KeyValue::default() };
        let list = RangeResponse { kvs: vec![kv], ..RangeResponse::default() };
        let no_threads = Arc::new(Semaphore::new(0));
        let mut messages = Messages {
            body: Body::new(Full::new(grpc_frame(&list))),
            rest: BytesMut::new(),
            method: Gateway::new(Routes::default()).methods["kv/range"].clone(),
            client,
            converting: no_threads.clone(),
        };
        let mut next = pin!(messages.next());
        assert!(next.as_mut().now_or_never().is_none(), "it was converted on this thread");
        assert!(!is_evicted_after_ten_checks());

        no_threads.add_permits(1);
        let json: Value = serde_json::from_str(&next.await.unwrap().unwrap()).unwrap();
        assert_eq!(json, json!({ "kvs": [{ "value": "A".repeat(4 * SMALL) }] }));
        assert!(is_evicted_after_ten_checks(), "now it is up to the client to read");
    }
}
