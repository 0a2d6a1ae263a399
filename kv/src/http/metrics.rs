//! `GET /metrics`, and the metrics that we record for each request. We use etcd's names, so that
//! its dashboards and alerts work. `docs/operations.md` explains the few whose meaning differs.

use crate::api::Server;
use crate::database::{Database, OUT_OF_SPACE};
use crate::http::gateway::grpc_methods;
use crate::http::{Response, response};
use crate::metrics::Metrics;
use crate::store::Store;
use bytes::Bytes;
use hyper::body::Frame;
use hyper::{HeaderMap, StatusCode};
use little_raft_cluster::health::{Health, Phase};
use metrics::{Counter, Histogram, Label, counter, describe_gauge, gauge, histogram};
use prost_reflect::MethodDescriptor;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tonic::Code;

/// The metrics of one gRPC method, registered once so that a request need not look them up.
pub(super) struct GrpcMethod {
    pub(super) has_request_stream: bool,
    pub(super) received_bytes: Counter,
    sent_bytes: Counter,
    started: Counter,
    client_requests: Counter,
    succeeded: Counter,
    /// The code that we record when the client gives up on a call.
    abandoned: Code,
    seconds: Histogram,
    labels: Vec<Label>,
    metrics: Metrics,
}

/// A gRPC call in progress. Dropping it records its duration and its status.
pub(super) struct GrpcCall {
    method: Arc<GrpcMethod>,
    started: Instant,
    code: Code,
}

impl GrpcMethod {
    /// All methods, keyed by their request path.
    pub(super) fn all(metrics: &Metrics) -> HashMap<String, Arc<GrpcMethod>> {
        let mut methods = HashMap::new();
        for method in grpc_methods() {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            methods.insert(path, Arc::new(GrpcMethod::new(&method, metrics)));
        }
        methods
    }

    fn new(method: &MethodDescriptor, metrics: &Metrics) -> GrpcMethod {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, _) => "bidi_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        let labels = vec![
            Label::new("grpc_method", method.name().to_string()),
            Label::new("grpc_service", method.parent_service().full_name().to_string()),
            Label::new("grpc_type", kind),
        ];
        // Cancelling is the normal way to end a stream, or to stop waiting for a lock. For any
        // other call it means that we were too slow, which should count towards etcd's alerts.
        let is_prompt = kind == "unary" && method.parent_service().package_name() == "etcdserverpb";
        let abandoned = if is_prompt { Code::DeadlineExceeded } else { Code::Cancelled };
        let request_type = if kind == "unary" { "unary" } else { "stream" };
        // Start these series at 0, because Prometheus' `rate` misses the increment that creates
        // one.
        for code in [Code::Unavailable, abandoned] {
            metrics.scope(|| handled(&labels, code)).increment(0);
        }
        metrics.scope(|| GrpcMethod {
            abandoned,
            has_request_stream: method.is_client_streaming(),
            received_bytes: counter!("etcd_network_client_grpc_received_bytes_total"),
            sent_bytes: counter!("etcd_network_client_grpc_sent_bytes_total"),
            started: counter!("grpc_server_started_total", labels.clone()),
            client_requests: counter!("etcd_server_client_requests_total", "type" => request_type),
            succeeded: handled(&labels, Code::Ok),
            seconds: histogram!("grpc_server_handling_seconds", labels.clone()),
            labels,
            metrics: metrics.clone(),
        })
    }

    pub(super) fn begin_call(self: &Arc<Self>) -> GrpcCall {
        self.started.increment(1);
        self.client_requests.increment(1);
        GrpcCall { method: self.clone(), started: Instant::now(), code: self.abandoned }
    }
}

fn handled(labels: &[Label], code: Code) -> Counter {
    // Dashboards expect the names that Go's gRPC library uses.
    let name = match code {
        Code::Ok => "OK".to_string(),
        Code::Cancelled => "Canceled".to_string(),
        code => format!("{code:?}"),
    };
    counter!("grpc_server_handled_total", [&[Label::new("grpc_code", name)], labels].concat())
}

impl GrpcCall {
    /// Records the call's status, if these headers or trailers carry it.
    pub(super) fn observe_status(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Code::from_bytes(code.as_bytes());
        }
    }

    /// Records a frame of the response.
    pub(super) fn observe(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.method.sent_bytes.increment(data.len() as u64);
        }
        if let Some(trailers) = frame.trailers_ref() {
            self.observe_status(trailers);
        }
    }
}

impl Drop for GrpcCall {
    fn drop(&mut self) {
        let method = &self.method;
        method.seconds.record(self.started.elapsed());
        match self.code {
            Code::Ok => method.succeeded.increment(1),
            code => method.metrics.scope(|| handled(&method.labels, code)).increment(1),
        }
    }
}

/// Records how long a plain HTTP request took until its response started.
pub(super) fn record_http(
    metrics: &Metrics, route: &'static str, status: StatusCode, time: Duration,
) {
    let labels =
        vec![Label::new("route", route), Label::new("status", status.as_str().to_string())];
    metrics.scope(|| histogram!("kv_http_request_duration_seconds", labels)).record(time);
}

/// Counts a request for `/health`.
pub(super) fn count_health_check(metrics: &Metrics, is_healthy: bool) {
    metrics.scope(|| {
        counter!("etcd_server_health_success").increment(u64::from(is_healthy));
        counter!("etcd_server_health_failures").increment(u64::from(!is_healthy));
    });
}

/// `GET /metrics`
pub(super) fn handle(server: &Server) -> Response {
    let metrics = server.database.metrics();
    metrics.scope(|| {
        set_node_gauges(server);
        set_replication_gauges(&server.database);
        set_process_gauges();
    });
    response(
        "text/plain; version=0.0.4; charset=utf-8",
        metrics.render(health_of(&server.database)),
    )
}

/// `kv status` shows an alarm, so that counts among the warnings.
fn health_of(database: &Database) -> Health {
    let mut stopped = Health::default();
    stopped.address.clone_from(&database.own().raft);
    stopped.phase = Phase::Stopped;
    let mut health = database.node_status().map_or(stopped, |node| node.health);
    health.warnings.extend(database.is_out_of_space().then(|| OUT_OF_SPACE.into()));
    health
}

fn set_node_gauges(server: &Server) {
    let config = server.database.config();
    let node = server.database.node_status().unwrap_or_default();
    let store = server.database.store().ok();
    let of_store = |read: fn(&Store) -> u64| store.as_deref().map_or(0, read);
    let gauges = [
        ("etcd_server_has_leader", u64::from(node.leader.is_some())),
        ("etcd_server_is_leader", u64::from(node.is_leader)),
        ("etcd_server_is_learner", u64::from(node.is_learner())),
        ("etcd_server_proposals_committed_total", node.health.commit as u64),
        ("etcd_server_proposals_applied_total", node.health.applied as u64),
        ("etcd_server_quota_backend_bytes", server.quota()),
        ("etcd_mvcc_db_total_size_in_bytes", of_store(Store::size_with_history)),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", of_store(Store::size_with_history)),
        ("etcd_debugging_mvcc_current_revision", of_store(|store| store.revision() as u64)),
        ("etcd_debugging_mvcc_compact_revision", of_store(|store| store.compacted() as u64)),
        ("etcd_debugging_mvcc_keys_total", of_store(|store| store.len() as u64)),
        ("etcd_debugging_mvcc_watcher_total", server.dispatcher.watches() as u64),
        ("kv_leases", of_store(|store| store.lease_count() as u64)),
    ];
    for (name, value) in gauges {
        gauge!(name).set(value as f64);
    }
    gauge!("etcd_server_version", "server_version" => config.etcd_version.clone()).set(1);
    gauge!("etcd_cluster_version", "cluster_version" => config.etcd_cluster_version()).set(1);
    gauge!("etcd_server_id", "server_id" => format!("{:x}", server.database.own().id)).set(1);
    counter!("etcd_mvcc_put_total").absolute(of_store(Store::puts));
    // Dashboards expect these before anything has happened.
    for name in [
        "etcd_server_health_success",
        "etcd_server_health_failures",
        "etcd_server_slow_apply_total",
        "etcd_server_heartbeat_send_failures_total",
    ] {
        counter!(name).increment(0);
    }
}

fn set_replication_gauges(database: &Database) {
    let node = database.node_status().unwrap_or_default();
    let unreachable = node.members().filter(|member| member.phase == Phase::Unreachable).count();
    describe_gauge!("little_raft_unreachable_members", "the members that the leader cannot reach");
    describe_gauge!(
        "little_raft_certificate_seconds_left",
        "the time until the certificate expires"
    );
    gauge!("little_raft_unreachable_members").set(unreachable as f64);
    if let Some(expiry) = database.certificate_expiry() {
        let left = expiry.duration_since(SystemTime::now()).unwrap_or_default();
        gauge!("little_raft_certificate_seconds_left").set(left);
    }
    for (member, traffic) in database.traffic() {
        // etcd writes the IDs of members in hexadecimal.
        let id = format!("{member:x}");
        counter!("etcd_network_peer_sent_bytes_total", "To" => id.clone())
            .absolute(traffic.sent_bytes);
        counter!("etcd_network_peer_received_bytes_total", "From" => id)
            .absolute(traffic.received_bytes);
    }
}

fn set_process_gauges() {
    let process = metrics_process::collector::collect();
    // This is really a counter, but counters in this registry only hold integers.
    if let Some(seconds) = process.cpu_seconds_total {
        gauge!("process_cpu_seconds_total").set(seconds);
    }
    let gauges = [
        ("process_open_fds", process.open_fds),
        ("process_max_fds", process.max_fds),
        ("process_resident_memory_bytes", process.resident_memory_bytes),
        ("process_virtual_memory_bytes", process.virtual_memory_bytes),
        ("process_start_time_seconds", process.start_time_seconds),
        ("process_threads", process.threads),
    ];
    for (name, value) in gauges {
        if let Some(value) = value {
            gauge!(name).set(value as f64);
        }
    }
}
