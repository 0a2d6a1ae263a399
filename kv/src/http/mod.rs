//! The port for clients: gRPC, the same as JSON, keys for `curl`, metrics and the page.

mod connections;
mod gateway;
mod keys;
mod metrics;
mod one_write;
mod origin;

pub(crate) use connections::ClientConnection;
pub use connections::serve;

use crate::api::{Server, VERSION};
use crate::proto::etcdserverpb::kv_server::KvServer;
use bytes::Bytes;
use futures_util::future::join_all;
use gateway::Gateway;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Version};
use metrics::Metrics;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};

pub(crate) type Response = hyper::Response<Body>;

/// How long a body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// In the metrics, the route of all paths that do not exist.
const UNKNOWN: &str = "unknown";
/// The gRPC methods for keys begin with this.
const KEYS_ROUTES: &str = "/etcdserverpb.KV/";
/// The versions of the JSON API. Both are the same.
const JSON_PATHS: [&str; 2] = ["/v3/", "/v3beta/"];

/// Answers all requests of a node.
pub(crate) struct Port {
    server: Arc<Server>,
    grpc: Routes,
    keys: KvServer<Arc<Server>>,
    gateway: Gateway,
    metrics: Metrics,
}

impl Port {
    fn new(server: Arc<Server>) -> Port {
        let grpc = server.routes();
        let keys = server.keys_service();
        let gateway = Gateway::new(grpc.clone());
        Port { server, grpc, keys, gateway, metrics: Metrics::default() }
    }

    async fn answer(&self, request: hyper::Request<Incoming>, from: ClientConnection) -> Response {
        let started = Instant::now();
        let method = request.method().clone();
        let kind = request.headers().get(CONTENT_TYPE);
        // Without TLS, no browser speaks HTTP/2. So a page cannot get around the checks of its origin.
        let is_grpc = request.version() == Version::HTTP_2
            && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let (route, response) = if is_grpc {
            let route = gateway::grpc_route(request.uri().path()).unwrap_or(UNKNOWN);
            (route, self.answer_grpc(route, request, from).await)
        } else {
            // This future is large. Without the box, each gRPC request would copy its space several times.
            Box::pin(self.answer_http(request, from)).await
        };
        self.metrics.add(route, &method, gateway::http_status(&response), started.elapsed());
        response
    }

    async fn answer_grpc(
        &self, route: &str, mut request: hyper::Request<Incoming>, from: ClientConnection,
    ) -> Response {
        if route == UNKNOWN {
            let path = request.uri().path();
            let message =
                format!("there is no method at {path}; this is the API of etcd {VERSION}");
            return Status::unimplemented(message).into_http();
        }
        let Ok(mut response) = if route.starts_with(KEYS_ROUTES) {
            // Most requests are these. They need neither the router nor their connection.
            self.keys.clone().call(request).await
        } else {
            request.extensions_mut().insert(from);
            self.grpc.clone().call(request).await
        };
        gateway::correct_code(response.headers_mut());
        response
    }

    /// Answers a request that is not gRPC. Returns the name of its route, too.
    async fn answer_http(
        &self, request: hyper::Request<Incoming>, from: ClientConnection,
    ) -> (&'static str, Response) {
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(from);
        let (route, answer) = self.answer_path(&parts, body).await;
        let mut response = answer.unwrap_or_else(|status| gateway::failure(&status));
        // A value may contain HTML from a client. Browsers must not show it as a page.
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        (route, response)
    }

    async fn answer_path(
        &self, parts: &Parts, body: Incoming,
    ) -> (&'static str, Result<Response, Status>) {
        let path = parts.uri.path();
        let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
        if let Some(call) = JSON_PATHS.iter().find_map(|start| path.strip_prefix(start)) {
            return ("/v3", self.answer_json(call, parts, body).await);
        }
        if let Err(status) = origin::check(parts, self.server.database.config()) {
            return (UNKNOWN, Err(status));
        }
        if let Some(key) = path.strip_prefix("/kv/") {
            return ("/kv/{key}", keys::answer(&self.server, method, key, parts, body).await);
        }
        let (route, needed) = match path {
            "/" => ("/", "GET"),
            "/command" => ("/command", "POST"),
            "/cluster/status" => ("/cluster/status", "GET"),
            "/metrics" => ("/metrics", "GET"),
            "/healthz" => ("/healthz", "GET"),
            "/health" => ("/health", "GET"),
            "/readyz" => ("/readyz", "GET"),
            "/version" => ("/version", "GET"),
            _ => {
                let message = format!("there is nothing at {path}; the README of kv has a list");
                return (UNKNOWN, Err(Status::not_found(message)));
            }
        };
        if *method != needed {
            return (route, Ok(wrong_method(needed)));
        }
        let answer = match route {
            "/" => Ok(page()),
            "/command" => keys::command(&self.server, parts, body).await,
            "/cluster/status" => self.cluster_status(parts).await,
            "/metrics" => Ok(self.metrics.response(&self.server.status.report(None))),
            "/version" => {
                Ok(json_response(&json!({ "etcdserver": VERSION, "etcdcluster": "3.4.0" })))
            }
            "/readyz" => self.readiness(),
            _ => self.health(),
        };
        (route, answer)
    }

    async fn answer_json(
        &self, call: &str, parts: &Parts, body: Incoming,
    ) -> Result<Response, Status> {
        origin::check_page(parts, self.server.database.config())?;
        if parts.method != Method::POST {
            return Ok(wrong_method("POST"));
        }
        let body = read_body(body, gateway::MAX_JSON).await?;
        self.gateway.answer(call, parts, &body).await
    }

    /// `GET /cluster/status`: the status of each member, as it reports it.
    async fn cluster_status(&self, parts: &Parts) -> Result<Response, Status> {
        self.server.caller(&parts.headers).await?;
        let query = parts.uri.query().unwrap_or_default();
        let since = query.strip_prefix("since=").and_then(|since| since.parse().ok());
        let own = self.server.status.report(since);
        let ask = own.members.iter().map(|member| async {
            let answer = match member.id == own.id {
                true => Ok(json!(own)),
                false => match self.server.database.grpc().status(member.id, since).await {
                    Ok(report) => serde_json::from_str(&report).map_err(|error| error.to_string()),
                    Err(error) => Err(error),
                },
            };
            let (status, error) = match answer {
                Ok(status) => (Some(status), None),
                Err(error) => (None, Some(error)),
            };
            json!({ "id": member.id, "name": member.name, "http": member.http, "status": status, "error": error })
        });
        let nodes = join_all(ask).await;
        Ok(json_response(&json!({ "asked": own.name, "nodes": nodes })))
    }

    /// Whether the process works. If not, restart it.
    fn health(&self) -> Result<Response, Status> {
        match self.server.database.is_running() {
            // etcd answers with text, too.
            true => Ok(json_response(&json!({ "health": "true" }))),
            false => Err(Status::unavailable("the node has failed; its log says why; restart it")),
        }
    }

    /// Whether clients should be sent here.
    fn readiness(&self) -> Result<Response, Status> {
        let report = self.server.status.report(None);
        if *self.server.is_stopping.borrow() || report.role == "stopped" {
            return Err(Status::unavailable("this node is being stopped, or has failed"));
        }
        if let Some(notice) = report.notice {
            return Err(Status::unavailable(notice));
        }
        if report.role == "not a member" {
            let message = "this node is not a member; add it with `kv members add`";
            return Err(Status::unavailable(message));
        }
        let Some(leader) = self.server.database.leader() else {
            let message =
                "there is no leader; if the other nodes run, the log of this node says more";
            return Err(Status::unavailable(message));
        };
        let (leader, _) = self.server.status.name_and_http(leader);
        Ok(json_response(&json!({ "ready": true, "leader": leader })))
    }
}

/// Receives a body.
async fn read_body(body: Incoming, limit: usize) -> Result<Bytes, Status> {
    match timeout(BODY_TIMEOUT, Limited::new(body, limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            Err(Status::resource_exhausted(format!("the body has more than {limit} bytes")))
        }
        Ok(Err(_)) => Err(Status::invalid_argument("the body ended early")),
        Err(_) => Err(Status::deadline_exceeded("the body took too long to arrive")),
    }
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(bytes).map_err(|error| {
        Status::invalid_argument(format!("the body is not the expected JSON: {error}"))
    })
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
    let status = Status::new(Code::Unimplemented, format!("send {needed}"));
    let mut response = gateway::failure(&status);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(hyper::header::ALLOW, HeaderValue::from_static(needed));
    response
}

/// The page. It may load nothing from elsewhere.
fn page() -> Response {
    const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                          img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
                          frame-ancestors 'none'";
    let mut page = response("text/html; charset=utf-8", include_str!("../page/index.html"));
    let headers = page.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    page
}
