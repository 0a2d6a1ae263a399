//! Health checks, at the same paths as in etcd.

use crate::api::Server;
use crate::http::{Response, gateway, json_response, response};
use hyper::Uri;
use little_raft_cluster::health::Phase;
use serde_json::json;
use tonic::Status;

/// `/livez`, `/readyz`, and the single checks that etcd has below them.
pub(super) async fn probe(server: &Server, uri: &Uri) -> Result<Response, Status> {
    let database = &server.database;
    liveness(server)?;
    match uri.path() {
        "/readyz" => readiness(server)?,
        "/readyz/serializable_read" => drop(database.store()?),
        "/readyz/linearizable_read" => drop(database.read().await?),
        "/readyz/non_learner" if database.node_status().is_some_and(|it| it.is_learner()) => {
            return Err(Status::unavailable("this node is a learner"));
        }
        "/readyz/data_corruption" if database.has_diverged() => {
            return Err(Status::unavailable("this node's data differs from that of a quorum"));
        }
        "/readyz/data_corruption"
        | "/readyz/non_learner"
        | "/livez"
        | "/livez/serializable_read" => {}
        path => return Err(Status::not_found(format!("there is no check at {path}"))),
    }
    Ok(response("text/plain; charset=utf-8", "ok\n"))
}

/// `/livez` and `/healthz`: whether the process is working. If not, it should be restarted.
pub(super) fn liveness(server: &Server) -> Result<Response, Status> {
    let Some(status) = server.database.node_status() else {
        return Err(Status::unavailable("the node has failed; check its log, and restart it"));
    };
    if server.database.is_stuck(&status) {
        let reason = status.health.reason;
        return Err(Status::unavailable(format!("the node is stuck, so restart it: {reason}")));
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

/// Our usual error response, with the fields that etcd's `/health` has when it fails.
pub(super) fn failure(status: &Status) -> Response {
    let mut body = gateway::error_body(status);
    body["health"] = "false".into();
    body["reason"] = status.message().into();
    let mut response = json_response(&body);
    *response.status_mut() = gateway::status_code(status);
    response
}

/// `/readyz`: whether clients should be sent here. When all nodes are ready, it is safe to take one
/// down.
fn readiness(server: &Server) -> Result<(), Status> {
    if *server.is_stopping.borrow() {
        return Err(Status::unavailable("this node is shutting down"));
    }
    if let Some(notice) = server.database.notice() {
        return Err(Status::unavailable(notice));
    }
    if server.database.leader().is_none() {
        let message = "there is no leader; if the other nodes are running, check this node's log";
        return Err(Status::unavailable(message));
    }
    let database = &server.database;
    let status = database.node_status().unwrap_or_default();
    if status.health.phase != Phase::Serving {
        return Err(Status::unavailable(format!(
            "this node is not ready: {}",
            status.health.reason
        )));
    }
    let is_planned_voter =
        database.planned(status.id)?.is_some_and(|it| !it.is_learner && !it.is_move);
    let replaces_voter = status.replicas_of(status.id).any(|member| member.is_voter);
    // Numbered replicas always ask for a vote.
    let should_vote = is_planned_voter || replaces_voter || database.config().replicas.is_some();
    if status.is_learner() && should_vote {
        return Err(Status::unavailable("this node has not got its vote yet"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::Database;
    use crate::proto::kv::command::Action;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    async fn wait_until_liveness_is(server: &Server, is_alive: bool) {
        let waiting = async {
            while liveness(server).is_ok() != is_alive {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), waiting).await.unwrap();
    }

    #[tokio::test]
    async fn liveness_fails_while_the_node_is_stuck_and_after_it_has_stopped() {
        let dir = test_support::dir_in_memory();
        let database = Database::start_alone(dir.path(), |_| {}).await;
        let server = Server::new(database.clone());
        assert!(liveness(&server).is_ok());

        let release = database.block_store().await;
        database.make_own_call(Action::Forget(9)).await;
        wait_until_liveness_is(&server, false).await;
        drop(release);
        wait_until_liveness_is(&server, true).await;

        database.halt().await.unwrap();
        assert!(liveness(&server).is_err());
    }
}
