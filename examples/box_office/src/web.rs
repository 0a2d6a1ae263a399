use crate::show::{Command, Show};
use axum::extract::{Path, State};
use axum::routing::{get, put};
use axum::{Router, http::StatusCode};
use little_raft_cluster::{Advice, Error, Handle};

type Replica = State<Handle<Show>>;
type Reply = Result<String, (StatusCode, String)>;

pub(crate) fn routes(replica: Handle<Show>) -> Router {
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
    let status = match error.advice() {
        Advice::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        Advice::Retry => StatusCode::SERVICE_UNAVAILABLE,
        Advice::GiveUp => StatusCode::UNPROCESSABLE_ENTITY,
    };
    (status, format!("{error}\n"))
}

async fn sold_out(replica: Replica) -> Reply {
    let mut subscription = replica.subscribe();
    while replica.read(Show::free_seats).await.map_err(failed)? > 0 {
        subscription.changed().await.map_err(failed)?;
    }
    Ok("sold out\n".into())
}
