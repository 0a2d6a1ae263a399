//! Decides whether we read a request at all, and how much of it, going only by its headers.
//!
//! A node that has no way to authenticate clients only serves those on loopback, and the
//! health probes. Any other node checks the caller before it reads a body, so that a stranger cannot
//! make it spend memory. The services still check what the caller may do.

use crate::api::{Client, Server};
use crate::budget::SMALL;
use crate::http::body::{self, Framing, Received};
use crate::store::Store;
use hyper::body::Incoming;
use tonic::Status;

const CLOSED: &str = "this node only serves loopback, because it cannot authenticate clients. Give \
    it a root token or client certificates (see `kv init --help`), or let it `listen` on loopback \
    too, and run `etcdctl auth enable` there. If you trust everybody who can reach it, start it \
    with --allow-anonymous-clients";

/// The paths of the gRPC methods that a client may call before it has logged in, or at a node that
/// has no store.
const PUBLIC_METHODS: [&str; 6] = [
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/kv.Operator/",
    "/grpc.health.",
];

/// Who may send a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Senders {
    Users,
    /// Unauthenticated clients may send it too, but only with a small body.
    Anybody,
}

impl Senders {
    /// Who may call the gRPC method at `path`.
    pub(super) fn of(path: &str) -> Senders {
        let is_public = PUBLIC_METHODS.iter().any(|public| path.starts_with(public));
        if is_public { Senders::Anybody } else { Senders::Users }
    }
}

/// Fails if this client may only be served after `auth enable`, and authentication is still off.
pub(super) async fn check_port(server: &Server, client: &Client) -> Result<(), Status> {
    if !client.needs_auth_enabled {
        return Ok(());
    }
    let is_enabled = |store: &Store| store.access().is_enabled;
    if server.database.any_store().is_some_and(|store| is_enabled(&store)) {
        return Ok(());
    }
    // The cluster may have enabled authentication without this node knowing yet. If we cannot find
    // out, the client should try another node.
    if server.database.is_outsider() {
        return Err(Status::unavailable(CLOSED));
    }
    // Boxing this rare path keeps the future of every request small.
    match Box::pin(server.database.read()).await {
        Ok(store) if is_enabled(&store) => Ok(()),
        Ok(_) => Err(Status::permission_denied(CLOSED)),
        Err(_) => Err(Status::unavailable(CLOSED)),
    }
}

/// Authenticates the client, and then reads a body of at most `limit` bytes.
pub(super) async fn receive(
    server: &Server, client: &Client, senders: Senders, body: Incoming, framing: Framing,
    mut limit: usize,
) -> Result<Received, Status> {
    let is_user = |store: &Store| store.access().check_user(&client.caller).is_ok();
    if !server.database.store().is_ok_and(|store| is_user(&store)) {
        if senders == Senders::Anybody {
            limit = SMALL;
        } else if let Some(status) = Box::pin(server.store_for_user(&client.caller)).await.err() {
            body::discard(body, limit).await;
            return Err(status);
        }
    }
    body::receive(body, framing, limit, &client.memory).await
}
