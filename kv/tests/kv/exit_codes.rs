//! Checks what the `kv` program reports when a request fails at an awkward moment. A real cluster
//! cannot be made to fail exactly then, so the program talks to a scripted node.

use crate::cli::{Ran, run};
use futures_util::stream;
use kv::api::{NO_LEADER, TIMED_OUT};
use kv::proto::etcdserverpb::cluster_server::{Cluster, ClusterServer};
use kv::proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use kv::proto::etcdserverpb::{
    Done, Empty, LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member, MemberAddRequest,
    MemberAddResponse, MemberChange, MemberListRequest, MembersResponse, SnapshotResponse,
    StatusResponse,
};
use kv::proto::health::health_server::{Health, HealthServer};
use kv::proto::health::{CheckRequest, CheckResponse};
use kv::proto::kv::operator_server::{Operator, OperatorServer};
use kv::proto::kv::{BackupPiece, BackupRequest};
use kv::proto::v3electionpb::election_server::{Election, ElectionServer};
use kv::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderChange, LeaderRequest, LeaderResponse,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

type RpcResult<T> = Result<Response<T>, Status>;

/// The only member of its cluster, `node1`. It lets a client list the members and add one. From
/// then on it answers with `failure`, as it does for most other requests. The exceptions are that
/// it grants leases, ends each keep-alive stream without a message, and never answers a campaign.
struct ScriptedNode {
    failure: Status,
    has_added: AtomicBool,
}

fn member(id: u64) -> Member {
    Member { id, name: format!("node{id}"), ..Member::default() }
}

#[tonic::async_trait]
impl Cluster for ScriptedNode {
    async fn member_list(&self, _: Request<MemberListRequest>) -> RpcResult<MembersResponse> {
        if self.has_added.load(Ordering::SeqCst) {
            return Err(self.failure.clone());
        }
        Ok(Response::new(MembersResponse { header: None, members: vec![member(1)] }))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        self.has_added.store(true, Ordering::SeqCst);
        let mut members = vec![member(1), member(request.get_ref().id)];
        members.dedup();
        Ok(Response::new(MemberAddResponse { members, ..MemberAddResponse::default() }))
    }

    async fn member_remove(&self, _: Request<MemberChange>) -> RpcResult<MembersResponse> {
        Err(self.failure.clone())
    }

    async fn member_update(&self, _: Request<MemberChange>) -> RpcResult<MembersResponse> {
        Err(self.failure.clone())
    }

    async fn member_promote(&self, _: Request<MemberChange>) -> RpcResult<MembersResponse> {
        Err(self.failure.clone())
    }
}

#[tonic::async_trait]
impl Operator for ScriptedNode {
    type BackupStream = Streaming<SnapshotResponse>;

    async fn backup(&self, _: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        Err(self.failure.clone())
    }

    async fn bootstrap(&self, _: Request<Streaming<BackupPiece>>) -> RpcResult<Empty> {
        Err(self.failure.clone())
    }

    async fn initial_members(
        &self, _: Request<Empty>,
    ) -> RpcResult<kv::proto::kv::InitialMembersResponse> {
        Err(self.failure.clone())
    }

    async fn replace_data(&self, _: Request<Empty>) -> RpcResult<Empty> {
        Err(self.failure.clone())
    }

    async fn keep_cluster(&self, _: Request<Empty>) -> RpcResult<Empty> {
        Err(self.failure.clone())
    }

    async fn status(&self, _: Request<Empty>) -> RpcResult<StatusResponse> {
        Err(self.failure.clone())
    }
}

#[tonic::async_trait]
impl Health for ScriptedNode {
    async fn check(&self, _: Request<CheckRequest>) -> RpcResult<CheckResponse> {
        Ok(Response::new(CheckResponse::default()))
    }
}

#[tonic::async_trait]
impl Lease for ScriptedNode {
    type LeaseKeepAliveStream = stream::Empty<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(&self, _: Request<LeaseGrantRequest>) -> RpcResult<LeaseGrantResponse> {
        Ok(Response::new(LeaseGrantResponse { id: 1, ..LeaseGrantResponse::default() }))
    }

    async fn lease_keep_alive(
        &self, _: Request<Streaming<LeaseId>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        Ok(Response::new(stream::empty()))
    }

    async fn lease_revoke(&self, _: Request<LeaseId>) -> RpcResult<Done> {
        Err(self.failure.clone())
    }

    async fn lease_time_to_live(
        &self, _: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        Err(self.failure.clone())
    }

    async fn lease_leases(&self, _: Request<Empty>) -> RpcResult<LeaseLeasesResponse> {
        Err(self.failure.clone())
    }
}

#[tonic::async_trait]
impl Election for ScriptedNode {
    type ObserveStream = stream::Empty<Result<LeaderResponse, Status>>;

    async fn campaign(&self, _: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        std::future::pending().await
    }

    async fn proclaim(&self, _: Request<LeaderChange>) -> RpcResult<Done> {
        Err(self.failure.clone())
    }

    async fn resign(&self, _: Request<LeaderChange>) -> RpcResult<Done> {
        Err(self.failure.clone())
    }

    async fn leader(&self, _: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        Err(self.failure.clone())
    }

    async fn observe(&self, _: Request<LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        Err(self.failure.clone())
    }
}

/// Runs `kv COMMAND` against a new [`ScriptedNode`].
async fn run_with_failure(failure: Status, command: &'static str) -> Ran {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connections = stream::poll_fn(move |context| {
        listener.poll_accept(context).map_ok(|(connection, _)| connection).map(Some)
    });
    let node = Arc::new(ScriptedNode { failure, has_added: AtomicBool::new(false) });
    let server = Server::builder()
        .add_service(ClusterServer::from_arc(node.clone()))
        .add_service(OperatorServer::from_arc(node.clone()))
        .add_service(LeaseServer::from_arc(node.clone()))
        .add_service(ElectionServer::from_arc(node.clone()))
        .add_service(HealthServer::from_arc(node));
    tokio::spawn(server.serve_with_incoming(connections));
    // The node runs on this thread, so we must not block it.
    let arguments: Vec<&str> = command.split(' ').collect();
    tokio::task::spawn_blocking(move || run(&address, &arguments)).await.unwrap()
}

#[tokio::test]
async fn a_bootstrap_with_an_unknown_outcome_exits_with_4() {
    let ran = run_with_failure(Status::aborted("no answer"), "bootstrap --output json").await;
    ran.fails(4, "outcome_unknown");
}

#[test]
fn only_a_write_that_gets_no_answer_has_an_unknown_outcome() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    run(&address, &["get", "fruit", "--timeout", "1"]).fails(3, "safe to try again");
    run(&address, &["put", "fruit", "fig", "--timeout", "1"]).fails(4, "may or may not");
}

#[tokio::test]
async fn an_addition_that_was_made_is_a_success_even_if_the_node_fails_right_after_it() {
    let refused = || Status::failed_precondition("refused");
    let added = run_with_failure(refused(), "members add node2 --id 2 --raft host:7101").await;
    assert!(added.code == 0 && added.out.contains("node2"), "{added:?}");

    let same_id = "members replace node1 node1 --id 1 --raft host:7101";
    let replaced = run_with_failure(refused(), same_id).await;
    assert!(replaced.code == 0 && replaced.out.contains("node1"), "{replaced:?}");
}

#[tokio::test]
async fn a_replacement_that_fails_halfway_does_not_exit_as_if_nothing_was_done() {
    let replace = "members replace node1 node2 --id 2 --raft host:7101";
    let refused = run_with_failure(Status::failed_precondition("refused"), replace).await;
    refused.fails(5, "kv members remove 1");

    let timed_out = run_with_failure(Status::unavailable(TIMED_OUT), replace).await;
    timed_out.fails(4, "kv members remove 1");
}

#[test]
fn slow_commands_give_up_at_the_timeout_if_no_node_answers() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    // Nothing listens on port 1, so connections to it are refused.
    for address in [silent.local_addr().unwrap().to_string(), "127.0.0.1:1".to_string()] {
        for command in [
            "members add node2 --id 2 --raft host:7101",
            "members add node2",
            "members remove node2",
            "backup never-written.backup",
        ] {
            let arguments: Vec<&str> = command.split(' ').chain(["--timeout", "1"]).collect();
            run(&address, &arguments).fails(3, &address);
        }
    }
}

#[tokio::test]
async fn a_membership_change_gives_up_at_the_timeout_if_there_is_no_leader() {
    let remove = "members remove node1 --timeout 2";
    run_with_failure(Status::unavailable(NO_LEADER), remove).await.fails(3, "no leader");
}

#[tokio::test]
async fn an_unanswered_renewal_is_retried_rather_than_taken_for_a_lost_lease() {
    // The retries go on until the time is up, instead of ending with "its lease is gone".
    let ran = run_with_failure(Status::failed_precondition("refused"), "lock job --ttl 3").await;
    ran.fails(3, "in time");
}
