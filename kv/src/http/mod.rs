//! The client port, which serves gRPC, the JSON API, REST for `curl`, metrics and the status page.
//!
//! `connections` accepts connections and runs HTTP on them. This file routes each request: one that
//! is gRPC goes to the services in [`crate::api`], and the others are dispatched by their path.
//! Except for streams, we read a request's whole body here first, because that is where we can make
//! it wait for the memory budget. Before that, `admission` checks who has sent it.

mod admission;
mod authority;
mod body;
mod connections;
mod cork;
mod elements;
mod gateway;
mod health;
mod keys;
mod metrics;
mod origin;
mod silence;

pub use connections::serve;

use crate::api::{Client, Server};
use crate::config::{MAX_TRANSACTION, NodeConfig};
use crate::database::Member;
use crate::proto::GRPC_PREFIX;
use crate::proto::etcdserverpb::kv_server::KvServer;
use crate::proto::kv::Note;
use admission::{Senders, check_port, receive};
use body::Framing;
use bytes::Bytes;
use gateway::Gateway;
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Version};
use metrics::{GrpcCall, GrpcMethod};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};

pub(crate) type Response = hyper::Response<Body>;

/// The route label for all paths that do not exist, so that clients cannot create new series.
const UNKNOWN: &str = "unknown";
/// The path prefix of etcd's `KV` service.
const KEYS_ROUTES: &str = "/etcdserverpb.KV/";
const TXN_ROUTE: &str = "/etcdserverpb.KV/Txn";
const HEALTH_ROUTES: &str = "/grpc.health.";
/// The path prefixes of the gRPC services that a node answers even when it is not a member.
const OPERATOR_ROUTES: [&str; 2] = ["/kv.Operator/", HEALTH_ROUTES];
/// The path prefixes of the JSON API. Older clients use `/v3beta/`, which behaves the same.
const JSON_PATHS: [&str; 2] = ["/v3/", "/v3beta/"];
/// The paths that need no authentication. The monitoring port serves only these.
const MONITORING_PATHS: [&str; 6] =
    ["/metrics", "/livez", "/healthz", "/health", "/readyz", "/version"];
/// The health probes, which we serve even to clients that `admission` would refuse.
const PROBE_PATHS: [&str; 4] = ["/livez", "/healthz", "/health", "/readyz"];

/// What a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    Clients,
    /// Only health and metrics.
    Monitoring,
}

/// Routes the requests of all connections to a node.
pub(crate) struct Port {
    server: Arc<Server>,
    grpc: Routes,
    keys: KvServer<Arc<Server>>,
    methods: HashMap<String, Arc<GrpcMethod>>,
    gateway: Gateway,
}

impl Port {
    fn new(server: Arc<Server>) -> Port {
        let grpc = server.routes();
        let keys = KvServer::new(server.clone());
        let methods = GrpcMethod::all(server.database.metrics());
        let gateway = Gateway::new(grpc.clone());
        Port { server, grpc, keys, methods, gateway }
    }

    /// Answers a request. For gRPC, it also returns the call's metrics, which the caller must keep
    /// until the response has been sent.
    async fn handle(
        &self, request: hyper::Request<Incoming>, client: &Arc<Client>, audience: Audience,
    ) -> (Response, Option<GrpcCall>) {
        let kind = request.headers().get(CONTENT_TYPE);
        // gRPC skips the origin checks, because another site's page cannot send it. Without TLS,
        // browsers do not speak HTTP/2. With TLS, this content type needs a CORS preflight, which
        // we never approve, and DNS rebinding fails at our certificate.
        let is_grpc = request.version() == Version::HTTP_2
            && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if !is_grpc || audience == Audience::Monitoring {
            // This future is large. Unboxed, it would bloat the future of every gRPC request too.
            return (Box::pin(self.handle_http(request, client, audience)).await, None);
        }
        let path = request.uri().path();
        let Some(method) = self.methods.get(path) else {
            let message = format!("there is no method at {path}; kv implements the etcd 3.7 API");
            return (Status::unimplemented(message).into_http(), None);
        };
        let mut call = method.begin_call();
        let is_for_operator = OPERATOR_ROUTES.iter().any(|route| path.starts_with(route));
        let response = {
            // Pinned here, so that wrapping it does not copy this large future.
            let answer = pin!(self.handle_grpc(method, request, client));
            if is_for_operator {
                answer.await
            } else {
                self.server.unless_cut_off(client, answer).await
            }
        };
        let response = response.unwrap_or_else(Status::into_http);
        call.observe_status(response.headers());
        (response, Some(call))
    }

    async fn handle_grpc(
        &self, method: &GrpcMethod, request: hyper::Request<Incoming>, client: &Arc<Client>,
    ) -> Result<Response, Status> {
        let (mut parts, body) = request.into_parts();
        if !parts.uri.path().starts_with(HEALTH_ROUTES) {
            check_port(&self.server, client).await?;
        }
        parts.extensions.insert(client.clone());
        if method.has_request_stream {
            let received_bytes = method.received_bytes.clone();
            let counted = body.map_frame(move |frame: Frame<Bytes>| {
                received_bytes.increment(frame.data_ref().map_or(0, Bytes::len) as u64);
                frame
            });
            let request = hyper::Request::from_parts(parts, Body::new(counted));
            let Ok(response) = self.grpc.clone().call(request).await;
            return Ok(response);
        }
        let limit = GRPC_PREFIX + MAX_TRANSACTION;
        let senders = Senders::of(parts.uri.path());
        let received = receive(&self.server, client, senders, body, Framing::Grpc, limit).await?;
        method.received_bytes.increment(received.bytes.len() as u64);
        if parts.uri.path() == TXN_ROUTE {
            let txn = received.bytes.get(GRPC_PREFIX..).unwrap_or_default();
            elements::check_transaction(txn, &self.server.database.config().limits)?;
        }
        let request = hyper::Request::from_parts(parts, Full::new(received.bytes.clone()));
        let Ok(response) = match request.uri().path().starts_with(KEYS_ROUTES) {
            // Most requests are for keys, so we save them the trip through the router.
            true => self.keys.clone().call(request).await,
            false => self.grpc.clone().call(request).await,
        };
        Ok(response)
    }

    /// Answers a request that is not gRPC.
    async fn handle_http(
        &self, request: hyper::Request<Incoming>, client: &Arc<Client>, audience: Audience,
    ) -> Response {
        let started = Instant::now();
        let (parts, body) = request.into_parts();
        let path = parts.uri.path();
        // A probe has a path below its own for each of its checks.
        let probe = ["/livez/", "/readyz/"].into_iter().find(|probe| path.starts_with(probe));
        let path = probe.map_or(path, |probe| probe.trim_end_matches('/'));
        let refusal = match audience == Audience::Monitoring || PROBE_PATHS.contains(&path) {
            true => None,
            false => check_port(&self.server, client).await.err(),
        };
        let (route, response) = match MONITORING_PATHS.into_iter().find(|known| *known == path) {
            _ if let Some(status) = refusal => (UNKNOWN, Err(status)),
            Some(route) => (route, self.handle_monitoring(route, &parts).await),
            None if audience == Audience::Monitoring || self.server.database.config().grpc_only => {
                let paths = MONITORING_PATHS.join(", ");
                (UNKNOWN, Err(Status::not_found(format!("this port serves only {paths}"))))
            }
            None => self.handle_path(&parts, body, client).await,
        };
        let mut response = response.unwrap_or_else(|status| gateway::failure(&status));
        // A client can store HTML in a value, and a browser must never render that as our page.
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        let registry = self.server.database.metrics();
        metrics::record_http(registry, route, response.status(), started.elapsed());
        response
    }

    async fn handle_monitoring(&self, route: &str, parts: &Parts) -> Result<Response, Status> {
        if parts.method != Method::GET && parts.method != Method::HEAD {
            return Ok(wrong_method("GET"));
        }
        let server = &self.server;
        let config = server.database.config();
        match route {
            "/metrics" => Ok(metrics::handle(server)),
            "/version" => {
                let cluster = config.etcd_cluster_version();
                let own = &config.etcd_version;
                let versions =
                    json!({ "etcdserver": own, "etcdcluster": cluster, "storage": cluster });
                Ok(json_response(&versions))
            }
            "/health" => {
                let health = health::health(server, parts.uri.query().unwrap_or_default()).await;
                metrics::count_health_check(server.database.metrics(), health.is_ok());
                Ok(health.unwrap_or_else(|status| health::failure(&status)))
            }
            "/livez" | "/readyz" => health::probe(server, &parts.uri).await,
            _ => Ok(health::liveness(server).unwrap_or_else(|status| health::failure(&status))),
        }
    }

    /// Dispatches a request by its path. Also returns the route's label for the metrics.
    async fn handle_path(
        &self, parts: &Parts, body: Incoming, client: &Arc<Client>,
    ) -> (&'static str, Result<Response, Status>) {
        let path = parts.uri.path();
        let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
        if let Some(call) = JSON_PATHS.iter().find_map(|start| path.strip_prefix(start)) {
            return ("/v3", self.handle_json(call, parts, body, client).await);
        }
        if let Err(status) = origin::check(parts, self.server.database.config()) {
            return (UNKNOWN, Err(status));
        }
        if let Some(key) = path.strip_prefix("/kv/") {
            let answer = keys::handle(&self.server, client, method, key, parts, body);
            return ("/kv/{key}", self.server.unless_cut_off(client, answer).await);
        }
        let (route, needed) = match path {
            "/" => ("/", "GET"),
            "/command" => ("/command", "POST"),
            "/cluster/status" => ("/cluster/status", "GET"),
            _ => {
                let message = format!("there is nothing at {path}; kv's manual lists the paths");
                return (UNKNOWN, Err(Status::not_found(message)));
            }
        };
        if *method != needed {
            return (route, Ok(wrong_method(needed)));
        }
        let response = match route {
            "/" => Ok(page()),
            "/command" => {
                self.server.unless_cut_off(client, keys::command(&self.server, client, body)).await
            }
            _ => self.cluster_status(client).await,
        };
        (route, response)
    }

    async fn handle_json(
        &self, call: &str, parts: &Parts, body: Incoming, client: &Arc<Client>,
    ) -> Result<Response, Status> {
        origin::check_if_from_browser(parts, self.server.database.config())?;
        if parts.method != Method::POST {
            return Ok(wrong_method("POST"));
        }
        let server = &self.server;
        let senders = self.gateway.senders(call);
        let answer = async {
            let received =
                receive(server, client, senders, body, Framing::Http, gateway::MAX_JSON).await?;
            elements::check_json(&received.bytes, &server.database.config().limits)?;
            self.gateway.handle(call, client, &received.bytes).await
        };
        server.unless_cut_off(client, answer).await
    }

    /// `GET /cluster/status`, which feeds the status page. It has what each member has said about
    /// itself a moment ago, or null for a member that is not responding.
    async fn cluster_status(&self, client: &Client) -> Result<Response, Status> {
        let database = &self.server.database;
        // Without a current store we cannot check permissions. The page shows this error instead,
        // which explains why the node cannot serve.
        let store = database.store().map_err(|_| self.server.cannot_serve())?;
        store.access().check_user(&client.caller)?;
        let revision = store.revision();
        let keys = store.len();
        drop(store);
        let status = database.node_status().unwrap_or_default();
        let notes = database.notes();
        let describe = |member: &Member| {
            let NodeConfig { name, http, .. } = database.describe(member.id);
            let status = notes.get(&member.replica).map(|heard| {
                let Note { term, leader, committed, applied, is_current, .. } = heard.note;
                let leader = (leader != 0).then_some(leader);
                json!({
                    "term": term, "leader": leader, "committed": committed, "applied": applied,
                    "is_current": is_current,
                })
            });
            let Member { id, is_voter, .. } = member;
            json!({ "id": id, "name": name, "http": http, "is_voter": is_voter, "status": status })
        };
        let nodes: Vec<_> = status.members().map(describe).collect();
        let asked = &database.own().name;
        let cluster = json!({ "asked": asked, "revision": revision, "keys": keys, "nodes": nodes });
        Ok(json_response(&cluster))
    }
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(bytes)
        .map_err(|error| Status::invalid_argument(format!("cannot parse the JSON body: {error}")))
}

fn response(kind: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = hyper::Response::new(Body::new(Full::new(body.into())));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

fn json_response(value: &impl Serialize) -> Response {
    response("application/json", serde_json::to_vec(value).unwrap_or_default())
}

fn wrong_method(needed: &'static str) -> Response {
    let status = Status::new(Code::Unimplemented, format!("this path only accepts {needed}"));
    let mut response = gateway::failure(&status);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(hyper::header::ALLOW, HeaderValue::from_static(needed));
    response
}

/// The status page. Its content security policy forbids loading anything from other sites.
fn page() -> Response {
    const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src \
                          'unsafe-inline'; img-src data:; connect-src 'self'; base-uri 'none'; \
                          form-action 'none'; frame-ancestors 'none'";
    let mut page = response("text/html; charset=utf-8", include_str!("../page/index.html"));
    let headers = page.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    page
}
