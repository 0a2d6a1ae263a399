use crate::show::{Command, Show};
use axum::extract::{Path, State};
use axum::routing::{get, put};
use axum::{Router, http::StatusCode};
use little_raft_cluster::{Error, Handle};
use std::sync::Arc;

type Replica = State<Arc<Handle<Show>>>;
type Reply = Result<String, (StatusCode, String)>;

pub(crate) fn routes(replica: Arc<Handle<Show>>) -> Router {
    Router::new()
        .route("/orders/{order}", put(buy))
        .route("/free", get(free_seats))
        .route("/sold-out", get(sold_out))
        .with_state(replica)
}

async fn buy(replica: Replica, Path(order): Path<String>) -> Reply {
    match replica.submit(Command::Buy { order }).await.map_err(failed)? {
        Some(seat) => Ok(format!("seat {seat}\n")),
        None => Err((StatusCode::CONFLICT, "sold out\n".into())),
    }
}

async fn free_seats(replica: Replica) -> Reply {
    let free = replica.read(Show::free_seats).await.map_err(failed)?;
    Ok(format!("{free} free\n"))
}

fn failed(error: Error) -> (StatusCode, String) {
    match error.is_definite() {
        true => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        false => (StatusCode::GATEWAY_TIMEOUT, format!("{error}\n")),
    }
}

async fn sold_out(replica: Replica) -> Reply {
    let mut subscription = replica.subscribe();
    while replica.read_stale(Show::free_seats) != Ok(0) {
        subscription.changed().await.map_err(failed)?;
    }
    Ok("sold out\n".into())
}
