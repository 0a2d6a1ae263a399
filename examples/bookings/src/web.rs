//! The web front end: a page for people, and a JSON API for programs.

use super::{Booking, BookingsClient, Event, Refusal, Time};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::serve::Listener;
use axum::{Json, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use jiff::Timestamp;
use little_raft_methods::{Advice, CallError};
use rust_decimal::Decimal;
use serde::{Deserialize, Deserializer, de};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use uuid::Uuid;

/// How long we remember an idempotency key, which is how long a browser may keep retrying.
const HOUR: Duration = Duration::from_secs(60 * 60);
/// If browsers could use up our file descriptors, the node could not open its next log file. This
/// many leave it enough even if the process is only allowed 1,024.
const MAX_CONNECTIONS: usize = 400;
/// We close an idle connection after this long, so that it does not keep others waiting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// While connections are scarce, this is how long a slow browser may keep one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves HTTP on this address until the process is told to stop.
///
/// # Errors
/// If we cannot listen on the address.
pub async fn serve(bookings: BookingsClient, address: &str) -> io::Result<()> {
    let pages = Router::new()
        .route("/", get(async || Html(include_str!("page.html"))))
        .route("/events", get(events))
        .route("/events/{event}", put(set_event))
        .route("/events/{event}/bookings", get(seats))
        .route("/events/{event}/{row}/{number}/hold", post(hold))
        .route("/events/{event}/{row}/{number}/pay", post(pay))
        .with_state(bookings);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let listener = TcpListener::bind(address).await.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot listen at {address}: {error}"))
    })?;
    let connections = GracefulShutdown::new();
    tokio::select! {
        () = accept(listener, pages, &connections) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    // On shutdown, we still answer the requests that have already arrived.
    connections.shutdown().await;
    Ok(())
}

/// Accepts connections forever. We don't use `axum::serve`, because it cannot limit their number.
async fn accept(mut listener: TcpListener, pages: Router, connections: &GracefulShutdown) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        // Unlike the listener's own method, this one retries after an error.
        let (stream, _) = Listener::accept(&mut listener).await;
        // The page polls, so with keep-alive an open tab never gives up its slot. We only allow
        // that for half of the slots, and keep the others moving.
        let may_stay = slots.available_permits() > MAX_CONNECTIONS / 2;
        let time_limit = if may_stay { Duration::MAX } else { REQUEST_TIMEOUT };
        http.keep_alive(may_stay);
        let service = TowerToHyperService::new(pages.clone());
        let connection = connections.watch(http.serve_connection(TokioIo::new(stream), service));
        tokio::spawn(async move {
            let _ = tokio::time::timeout(time_limit, connection).await;
            drop(slot);
        });
    }
}

type Bookings = State<BookingsClient>;

async fn events(State(bookings): Bookings) -> Result<Json<BTreeMap<Uuid, Event>>, ApiError> {
    Ok(Json(bookings.events().await?))
}

/// Parses an amount of money, such as "12.50". It comes from a stranger, so we check it first.
fn amount<'de, D: Deserializer<'de>>(from: D) -> Result<Decimal, D::Error> {
    let text = String::deserialize(from)?;
    // A `Decimal` has at most 29 digits, a sign and a point.
    if text.len() > 31 {
        return Err(de::Error::custom("the amount is too long"));
    }
    text.parse().map_err(de::Error::custom)
}

#[derive(Deserialize)]
struct NewEvent {
    name: String,
    begins: Timestamp,
    #[serde(deserialize_with = "amount")]
    price: Decimal,
    rows: u16,
    seats: u16,
}

async fn set_event(
    State(bookings): Bookings, Path(id): Path<Uuid>, Json(event): Json<NewEvent>,
) -> Result<(), ApiError> {
    let NewEvent { name, begins, price, rows, seats } = event;
    Ok(bookings.set_event(id, Event { name, begins: begins.into(), price, rows, seats }).await?)
}

async fn seats(
    State(bookings): Bookings, Path(event): Path<Uuid>,
) -> Result<Json<Vec<(u16, u16, Booking)>>, ApiError> {
    Ok(Json(bookings.bookings(event).await?))
}

#[derive(Deserialize)]
struct Hold {
    customer: String,
}

async fn hold(
    State(bookings): Bookings, Path(seat): Path<(Uuid, u16, u16)>, headers: HeaderMap,
    Json(Hold { customer }): Json<Hold>,
) -> Result<Json<Time>, ApiError> {
    Ok(Json(once(&bookings, &headers).hold(seat, &customer).await??))
}

#[derive(Deserialize)]
struct Payment {
    customer: String,
    #[serde(deserialize_with = "amount")]
    amount: Decimal,
}

async fn pay(
    State(bookings): Bookings, Path(seat): Path<(Uuid, u16, u16)>, headers: HeaderMap,
    Json(Payment { customer, amount }): Json<Payment>,
) -> Result<(), ApiError> {
    Ok(once(&bookings, &headers).pay(seat, &customer, amount).await??)
}

/// Returns a client that uses the request's idempotency key, if it has one. A browser that gets no
/// response retries, perhaps on another server. If it sends the same key, it gets the response to
/// its first request, and nothing is done twice.
fn once(bookings: &BookingsClient, headers: &HeaderMap) -> BookingsClient {
    match headers.get("Idempotency-Key").map(|key| key.as_bytes().escape_ascii()) {
        Some(key) => bookings.with_key(&key.to_string(), HOUR),
        None => bookings.clone(),
    }
}

/// Why a request failed.
enum ApiError {
    Refused(Refusal),
    Failed(CallError),
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> ApiError {
        ApiError::Refused(refusal)
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> ApiError {
        ApiError::Failed(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        match self {
            ApiError::Refused(refusal) => (StatusCode::CONFLICT, Json(refusal)).into_response(),
            ApiError::Failed(error @ (CallError::Panicked | CallError::Unreadable(_))) => {
                (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response()
            }
            ApiError::Failed(error) => {
                let status = match error.advice() {
                    // If the call may have been applied, retrying with the same key finds out.
                    Advice::OutcomeUnknown | Advice::Retry => StatusCode::SERVICE_UNAVAILABLE,
                    Advice::GiveUp => StatusCode::UNPROCESSABLE_ENTITY,
                };
                (status, error.to_string()).into_response()
            }
        }
    }
}
