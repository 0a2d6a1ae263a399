//! etcd's `Lease` service.
//!
//! Grants, renewals and revocations all go through the log, so any node can handle them and every
//! node knows each lease's deadline. Expiry is up to the leader: see `locks/expiry.rs`.

use crate::api::{
    Client, ResponseStream, RpcResult, Server, client_of, mismatched_response, until,
};
use crate::budget::REQUEST_OVERHEAD;
use crate::database::Failure;
use crate::locks::renewal::{Patience, patience};
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    Done, Empty, LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use bytes::Bytes;
use futures_util::stream::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

/// How many renewals from one stream may be in flight. A client renews all its leases over a single
/// stream, so handling them one by one would cost a commit each. The exact number is arbitrary.
const RENEWALS_AT_ONCE: usize = 1000;

impl Server {
    pub(crate) async fn grant(
        &self, client: &Client, mut request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        self.store_for_user(&client.caller).await?;
        self.check_space().await?;
        if request.id == 0 {
            // The client leaves the choice to us. Like etcd, we pick a positive ID: we clear the
            // sign bit, and set the lowest bit to rule out 0.
            request.id = (rand::random::<i64>() & i64::MAX) | 1;
        }
        let CommandResult::Grant(mut response) =
            self.change(client, Action::Grant(request)).await?
        else {
            return Err(mismatched_response());
        };
        self.complete_header(&mut response.header);
        Ok(response)
    }

    pub(crate) async fn keep_alive(
        &self, client: &Client, lease: LeaseId,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        // A stream is charged as one request, but each renewal in flight takes memory too.
        let _pending = client.memory.charge_small(REQUEST_OVERHEAD);
        let CommandResult::KeepAlive(mut response) =
            self.change(client, Action::KeepAlive(lease)).await?
        else {
            return Err(mismatched_response());
        };
        self.complete_header(&mut response.header);
        Ok(response)
    }

    /// How long a renewal may take. We give up early if the client requires a leader.
    async fn renewal_timeout(&self, client: &Client, lease: LeaseId) -> Duration {
        if !client.requires_leader {
            return Duration::MAX;
        }
        let (_, election) = self.database.config().election_timeout;
        let limit = match patience(self.database.store().ok().as_deref(), lease.id, election) {
            Patience::For(limit) => return limit,
            Patience::IfReadWithin(limit) => limit,
        };
        match timeout(limit, self.database.read()).await {
            Ok(Ok(_)) => Duration::MAX,
            _ => Duration::ZERO,
        }
    }
}

#[tonic::async_trait]
impl Lease for Arc<Server> {
    async fn lease_grant(
        &self, request: Request<LeaseGrantRequest>,
    ) -> RpcResult<LeaseGrantResponse> {
        let client = client_of(&request)?;
        self.grant(&client, request.into_inner()).await.map(Response::new)
    }

    async fn lease_revoke(&self, request: Request<LeaseId>) -> RpcResult<Done> {
        let client = client_of(&request)?;
        self.change_only(&client, Action::Revoke(request.into_inner())).await
    }

    type LeaseKeepAliveStream = ResponseStream<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self, request: Request<Streaming<LeaseId>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        let client = client_of(&request)?;
        if client.requires_leader && self.database.leader().is_none() {
            // Other requests wait for an election to finish, but a short lease cannot afford to.
            return Err(Failure::NoLeader.into());
        }
        // Responses leave in order, but a renewal that times out must not wait for its turn. The one
        // ahead of it may be for a longer lease, and so have a longer timeout.
        let (report_timeout, mut timeouts) = mpsc::channel(1);
        let interrupted = self.interrupted(&client);
        let interrupted = async move {
            tokio::select! {
                status = interrupted => status,
                Some(()) = timeouts.recv() => Failure::OutcomeUnknown.into(),
            }
        };
        let server = self.clone();
        let renew = move |lease| {
            let server = server.clone();
            let client = client.clone();
            let report_timeout = report_timeout.clone();
            async move {
                let renewal_timeout = server.renewal_timeout(&client, lease).await;
                timeout(renewal_timeout, server.keep_alive(&client, lease)).await.map_err(|_| {
                    let _ = report_timeout.try_send(());
                    Failure::OutcomeUnknown
                })?
            }
        };
        let renewals = request.into_inner().map_ok(renew).try_buffered(RENEWALS_AT_ONCE);
        Ok(Response::new(until(interrupted, renewals)))
    }

    async fn lease_time_to_live(
        &self, request: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        let client = client_of(&request)?;
        let LeaseTimeToLiveRequest { id, keys: with_keys } = request.into_inner();
        self.database.read().await?;
        let now = self.database.cluster_time();
        let response = self.respond_from_store(&client, |store| {
            store.access().check_user(&client.caller)?;
            let header = self.header(store.revision());
            let mut response =
                LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() };
            let Some(lease) = store.lease(id) else { return Ok(response) };
            response.granted_ttl = lease.ttl;
            response.ttl = match store.term() < self.database.term() {
                // The first stamp of the new term will renew every lease.
                true => lease.ttl,
                false => lease.ttl.min((lease.expires_at.saturating_sub(now) / 1000) as i64),
            };
            if with_keys {
                store.check_leases(&client.caller, [id], Type::Read)?;
                response.keys = lease.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
            }
            Ok(response)
        });
        response.await.map(Response::new)
    }

    async fn lease_leases(&self, request: Request<Empty>) -> RpcResult<LeaseLeasesResponse> {
        let client = client_of(&request)?;
        self.database.read().await?;
        let response = self.respond_from_store(&client, |store| {
            store.check_leases(&client.caller, store.leases(), Type::Read)?;
            let leases = store.leases().map(|id| LeaseId { id }).collect();
            Ok(LeaseLeasesResponse { header: self.header(store.revision()), leases })
        });
        response.await.map(Response::new)
    }
}
