//! Health checks, at the same paths as in etcd.

use crate::api::Server;
use crate::http::{Response, json_response};
use little_raft_node::NodeID;
use serde_json::json;
use tonic::Status;

/// `/livez` and `/healthz`: whether the process is working. If not, it should be restarted.
pub(super) fn liveness(server: &Server) -> Result<Response, Status> {
    let Some(status) = server.database.node_status() else {
        return Err(Status::unavailable("the node has failed; check its log, and restart it"));
    };
    if let Some(call) = status.stuck_in {
        return Err(Status::unavailable(format!("the node is stuck in {call}; restart it")));
    }
    // etcd also sends `"true"` as a string.
    Ok(json_response(&json!({ "health": "true", "reason": "" })))
}

/// `/health`: whether the node can serve a read and has no alarm. As in etcd, `exclude=NOSPACE`
/// ignores the alarm, and `serializable=true` makes the read work without a leader.
pub(super) async fn health(server: &Server, query: &str) -> Result<Response, Status> {
    let has_option = |wanted: &str| query.split('&').any(|option| option == wanted);
    let alive = liveness(server)?;
    let store = match has_option("serializable=true") {
        true => server.database.store()?,
        false => server.database.read().await?,
    };
    if !has_option("exclude=NOSPACE") && !server.alarms(&store).is_empty() {
        return Err(Status::unavailable("ALARM NOSPACE: puts and new leases are refused"));
    }
    Ok(alive)
}

/// `/readyz`: whether clients should be sent here. When all nodes are ready, it is safe to take one
/// down.
pub(super) fn readiness(server: &Server) -> Result<Response, Status> {
    liveness(server)?;
    if *server.is_stopping.borrow() {
        return Err(Status::unavailable("this node is shutting down"));
    }
    if let Some(notice) = server.database.notice() {
        return Err(Status::unavailable(notice));
    }
    let Some(leader) = server.database.leader() else {
        let message = "there is no leader; if the other nodes are running, check this node's log";
        return Err(Status::unavailable(message));
    };
    if let Some(Err(reason)) = server.database.node_status().map(|status| status.health()) {
        return Err(Status::unavailable(format!("this node {reason}")));
    }
    let (leader, _) = server.database.name_and_http(NodeID(leader));
    Ok(json_response(&json!({ "ready": true, "leader": leader })))
}
