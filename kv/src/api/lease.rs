//! Leases.

use crate::api::{Answer, Answers, Server, wrong_answer};
use crate::proto::etcdserverpb::lease_server::Lease;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    Done, Empty, LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseKeepAliveResponse,
    LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::proto::kv::command::{Action, Caller};
use crate::proto::kv::outcome::Result as Outcome;
use crate::store::Span;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// So many renewals of one stream are carried out at the same time. A client sends those of all its leases through one.
const RENEWALS_AT_ONCE: usize = 1000;

impl Server {
    pub(crate) async fn grant(
        &self, caller: Option<Caller>, mut request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.id == 0 {
            request.id = rand::random::<i64>() & i64::MAX | 1;
        }
        let Outcome::Grant(mut answer) = self.change(caller, Action::Grant(request)).await? else {
            return Err(wrong_answer());
        };
        self.complete(&mut answer.header);
        Ok(answer)
    }

    pub(crate) async fn keep_alive(
        &self, caller: Option<Caller>, lease: LeaseId,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        let Outcome::KeepAlive(mut answer) = self.change(caller, Action::KeepAlive(lease)).await?
        else {
            return Err(wrong_answer());
        };
        self.complete(&mut answer.header);
        Ok(answer)
    }
}

#[tonic::async_trait]
impl Lease for Arc<Server> {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Answer<LeaseGrantResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.grant(caller, request.into_inner()).await.map(Response::new)
    }

    async fn lease_revoke(&self, request: Request<LeaseId>) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.change_only(caller, Action::Revoke(request.into_inner())).await
    }

    type LeaseKeepAliveStream = Answers<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self, request: Request<Streaming<LeaseId>>,
    ) -> Answer<Self::LeaseKeepAliveStream> {
        let caller = match self.caller(request.metadata().as_ref()).await {
            // This needs no token, so one that has ended must not cost the lease.
            Err(_) if self.database.config().root_token_sha256.is_none() => None,
            caller => caller?,
        };
        let server = self.clone();
        let renew = move |lease| {
            let server = server.clone();
            let caller = caller.clone();
            async move { server.keep_alive(caller, lease).await }
        };
        let renewals = request.into_inner().map_ok(renew).try_buffered(RENEWALS_AT_ONCE);
        let server = self.clone();
        let answers = stream::try_unfold(renewals, move |mut renewals| {
            let stopped = server.stopped();
            async move {
                tokio::select! {
                    answer = renewals.try_next() => Ok(answer?.map(|answer| (answer, renewals))),
                    status = stopped => Err(status),
                }
            }
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn lease_time_to_live(
        &self, request: Request<LeaseTimeToLiveRequest>,
    ) -> Answer<LeaseTimeToLiveResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let LeaseTimeToLiveRequest { id, keys: with_keys } = request.into_inner();
        let store = self.database.read().await?;
        let header = self.header(store.revision());
        let mut answer = LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() };
        if let Some((lease, left)) = store.lease(id) {
            answer.ttl = left;
            answer.granted_ttl = lease.ttl;
            if with_keys {
                for key in &lease.keys {
                    store.access().check_keys(caller.as_ref(), Span::new(key, &[]), Type::Read)?;
                    answer.keys.push(Bytes::copy_from_slice(key));
                }
            }
        }
        Ok(Response::new(answer))
    }

    async fn lease_leases(&self, request: Request<Empty>) -> Answer<LeaseLeasesResponse> {
        self.caller(request.metadata().as_ref()).await?;
        let store = self.database.read().await?;
        let leases = store.leases().map(|(id, _)| LeaseId { id: *id }).collect();
        Ok(Response::new(LeaseLeasesResponse { header: self.header(store.revision()), leases }))
    }
}
