//! etcd's `Cluster` service, which lists and changes the members.
//!
//! There are two ways to add a node. With `kv members add`, the node is started first, and the
//! request waits while it catches up. etcd's tools do it the other way round: they add the member,
//! or change its address, and only then start it. They expect the call to return at once and the
//! member to be listed.
//!
//! Adding a voter that is not running would weaken the quorum, so for that second order we only
//! record the plan in the store, as an `UnstartedMember`. The member list includes it straight
//! away, and the leader makes the real change once the node answers (see
//! `database/members.rs`).

use crate::api::{Client, RpcResult, Server, client_of};
use crate::config::{id_at, is_address, is_same_address};
use crate::database::Failure;
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberChange, MemberListRequest, MembersResponse,
};
use crate::proto::kv::command::Action;
use crate::proto::kv::{Caller, NodeRecord, UnstartedMember};
use crate::store::{Store, own_command};
use little_raft_cluster::health::Phase;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};

const NOT_IN_SYNC: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";

impl Caller {
    /// Configuring a root token sets `requires_user`, which makes clients authenticate even before
    /// `auth enable`. This returns the caller without that requirement, and with its credential
    /// intact. Tools ask for the status and the member list before they log in, so, as in etcd,
    /// those two only require a user after `auth enable`.
    pub(super) fn without_root_token(&self) -> Caller {
        Caller { requires_user: false, ..self.clone() }
    }
}

impl Server {
    fn members(&self) -> Vec<Member> {
        let config = self.database.config();
        let raft_scheme = if config.tls.is_some() { "https" } else { "http" };
        let mut members = Vec::new();
        for member in self.database.node_status().unwrap_or_default().members() {
            let node = self.database.describe(member.id);
            members.push(Member {
                id: member.id,
                name: node.name.clone(),
                peer_ur_ls: vec![format!("{raft_scheme}://{}", member.address)],
                client_ur_ls: config.client_urls(&node).iter().map(ToString::to_string).collect(),
                is_learner: !member.is_voter,
            });
        }
        let Ok(store) = self.database.store() else { return members };
        for (&id, node) in store.nodes() {
            let Some(UnstartedMember { raft, is_learner, is_move }) = &node.unstarted else {
                continue;
            };
            let peer_ur_ls = vec![format!("{raft_scheme}://{raft}")];
            match members.iter_mut().find(|member| member.id == id) {
                Some(moving) => moving.peer_ur_ls = peer_ur_ls,
                None if *is_move => {}
                None => {
                    // etcd's tools treat a member without a name as one that has not started.
                    let is_learner = *is_learner;
                    members.push(Member { id, peer_ur_ls, is_learner, ..Member::default() });
                }
            }
        }
        members
    }

    fn members_response(&self) -> MembersResponse {
        // As in etcd, this header has no revision.
        MembersResponse { header: self.header(0), members: self.members() }
    }

    pub(super) fn member(&self, id: u64) -> Result<Member, Status> {
        let member = self.members().into_iter().find(|member| member.id == id);
        member.ok_or_else(|| Status::not_found("etcdserver: member not found"))
    }

    /// Catches up with the leader after a change, so that our member list includes it. The errors
    /// of a read all promise that nothing was done, which is no longer true at this point.
    async fn read_back_change(&self) -> Result<(), Failure> {
        self.database.read().await.map(drop).map_err(|_| Failure::OutcomeUnknown)
    }

    /// Records a new member that is not running yet, and returns its ID. The leader adds it as soon
    /// as it answers.
    async fn plan_member(&self, client: &Client, planned: UnstartedMember) -> Result<u64, Status> {
        loop {
            let id = self.id_for(&planned.raft)?;
            let record =
                NodeRecord { id, unstarted: Some(planned.clone()), ..NodeRecord::default() };
            let added = self.change_only(client, Action::AddMember(record)).await;
            match added {
                // Another request took this ID first. The read below brings in its member, so the
                // next attempt picks a different ID.
                Err(status) if status.code() == Code::AlreadyExists => {}
                Err(status) => return Err(status),
                Ok(_) => {
                    self.read_back_change().await?;
                    return Ok(id);
                }
            }
            self.database.read().await?;
        }
    }

    /// Fails if a member other than `except` already has the address `raft`.
    fn check_unused(&self, raft: &str, except: Option<u64>) -> Result<(), Status> {
        let is_there = |member: &Member| {
            address(&member.peer_ur_ls).is_ok_and(|own| is_same_address(&own, raft))
        };
        if self.members().iter().any(|member| Some(member.id) != except && is_there(member)) {
            return Err(Status::failed_precondition("etcdserver: Peer URLs already exists"));
        }
        Ok(())
    }

    /// Chooses the ID for a new member at `raft`: the one in the configuration if the address is
    /// listed there, and otherwise the next free one, except with etcd's flags.
    fn id_for(&self, raft: &str) -> Result<u64, Status> {
        self.check_unused(raft, None)?;
        let members = self.members();
        let nodes = &self.database.config().nodes;
        let derived = self.database.config().replaces_etcd.then(|| id_at(raft));
        let listed = nodes.iter().find(|node| node.raft == raft).map(|node| node.id);
        let Some(id) = derived.or(listed) else {
            let configured = nodes.iter().map(|node| node.id);
            let greatest = members.iter().map(|member| member.id).chain(configured).max();
            return Ok(greatest.unwrap_or_default().saturating_add(1));
        };
        if members.iter().any(|member| member.id == id) {
            return Err(Status::failed_precondition("etcdserver: member ID already exist"));
        }
        Ok(id)
    }

    /// Adds a running node, or changes its address or whether it votes.
    async fn set_member(&self, id: u64, urls: &[String], is_learner: bool) -> Result<(), Status> {
        let raft = address(urls)?;
        self.check_unused(&raft, Some(id))?;
        let plan = UnstartedMember { raft, is_learner, is_move: false };
        // The change goes on even if its client gives up.
        let database = self.database.clone();
        let change = tokio::spawn(async move { database.set_member(id, plan).await });
        Ok(change.await.unwrap_or(Err(Failure::OutcomeUnknown))?)
    }

    /// Removes a member. The caller's permissions must already have been checked.
    async fn remove_member(&self, id: u64) -> Result<MembersResponse, Status> {
        let mut response = self.members_response();
        self.database.remove_member(id).await?;
        if id != self.database.own().id {
            // The member is gone, so the request has succeeded even if this cleanup fails. In that
            // case the leader deletes the record later, in `forget_former_members`.
            let _ = self.database.write(&own_command(Action::Forget(id)), None).await;
        }
        response.members.retain(|member| member.id != id);
        Ok(response)
    }
}

/// Extracts `host:port` from the first of `urls`.
fn address(urls: &[String]) -> Result<String, Status> {
    let url = urls.first().map(String::as_str).unwrap_or_default();
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    if !is_address(address) {
        return Err(Status::invalid_argument("etcdserver: given member URLs are invalid"));
    }
    Ok(address.to_string())
}

#[tonic::async_trait]
impl Cluster for Arc<Server> {
    async fn member_list(&self, request: Request<MemberListRequest>) -> RpcResult<MembersResponse> {
        let caller = client_of(&request)?.caller.without_root_token();
        if request.get_ref().linearizable {
            self.database.read().await?;
        }
        let may_ask = |store: &Store| store.access().check_user(&caller);
        may_ask(&*self.own_store_for(&caller, may_ask).await?)?;
        Ok(Response::new(self.members_response()))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        let client = client_of(&request)?;
        self.store_for_root(&client.caller).await?;
        let MemberAddRequest { peer_ur_ls, is_learner, mut id } = request.into_inner();
        if is_learner && self.database.config().replicas.is_some() {
            let message = "numbered replicas always ask for a vote; use `nodes` to have a learner";
            return Err(Status::failed_precondition(message));
        }
        // `id` is our own addition to etcd's request. `kv members add` sets it for a node that is
        // already running. etcd's tools leave it at 0, and start the node afterwards.
        if id == 0 {
            let raft = address(&peer_ur_ls)?;
            let plan = UnstartedMember { raft, is_learner, is_move: false };
            id = self.plan_member(&client, plan).await?;
        } else {
            self.set_member(id, &peer_ur_ls, is_learner).await?;
        }
        let MembersResponse { header, members } = self.members_response();
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(MemberAddResponse { header, member, members }))
    }

    async fn member_remove(&self, request: Request<MemberChange>) -> RpcResult<MembersResponse> {
        self.store_for_root(&client_of(&request)?.caller).await?;
        let id = request.into_inner().id;
        self.member(id)?;
        self.remove_member(id).await.map(Response::new)
    }

    async fn member_update(&self, request: Request<MemberChange>) -> RpcResult<MembersResponse> {
        let client = client_of(&request)?;
        self.store_for_root(&client.caller).await?;
        let MemberChange { id, peer_ur_ls } = request.into_inner();
        self.member(id)?;
        let raft = address(&peer_ur_ls)?;
        self.check_unused(&raft, Some(id))?;
        let plan = UnstartedMember { raft, is_learner: false, is_move: true };
        self.change_only(&client, self.database.plan(id, plan)?).await?;
        self.read_back_change().await?;
        Ok(Response::new(self.members_response()))
    }

    async fn member_promote(&self, request: Request<MemberChange>) -> RpcResult<MembersResponse> {
        self.store_for_root(&client_of(&request)?.caller).await?;
        let member = self.member(request.into_inner().id)?;
        if !member.is_learner {
            let message = "etcdserver: can only promote a learner member";
            return Err(Status::failed_precondition(message));
        }
        // A node clears `unstarted` by announcing itself, which it only does once it has caught up.
        let has_started = self.database.planned(member.id)?.is_none();
        let status = self.database.node_status().unwrap_or_default();
        if !has_started || !status.replicas_of(member.id).any(|it| it.phase == Phase::Serving) {
            return Err(Status::failed_precondition(NOT_IN_SYNC));
        }
        self.set_member(member.id, &member.peer_ur_ls, false).await?;
        Ok(Response::new(self.members_response()))
    }
}
