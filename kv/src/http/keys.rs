//! A plain REST interface for `curl`: `GET`, `PUT` and `DELETE /kv/{key}`, and `POST /command`. A
//! key's revision serves as its `ETag`, so `If-Match` gives you compare-and-swap.

use crate::api::{Client, Server};
use crate::config::MAX_TRANSACTION;
use crate::http::admission::{Senders, receive};
use crate::http::body::Framing;
use crate::http::{Response, json_response, parse_json, response, wrong_method};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use bytes::Bytes;
use hyper::Method;
use hyper::body::Incoming;
use hyper::header::{ETAG, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;
use tonic::Status;

#[derive(Deserialize)]
struct CommandBody {
    key: String,
    value: String,
}

/// `POST /command`, which puts a key given as `{"key": "…", "value": "…"}`.
pub(super) async fn command(
    server: &Arc<Server>, client: &Client, body: Incoming,
) -> Result<Response, Status> {
    let received =
        receive(server, client, Senders::Users, body, Framing::Http, MAX_TRANSACTION).await?;
    let CommandBody { key, value } = parse_json(&received.bytes)?;
    let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    let response = server.put_key(client, put).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    Ok(json_response(&json!({ "revision": revision })))
}

pub(super) async fn handle(
    server: &Arc<Server>, client: &Client, method: &Method, key: &str, parts: &Parts,
    body: Incoming,
) -> Result<Response, Status> {
    let key = Bytes::from_iter(percent_decode_str(key));
    if *method == Method::GET {
        let serializable = allows_stale(parts.uri.query().unwrap_or_default())?;
        let range = RangeRequest { key, serializable, ..RangeRequest::default() };
        let found = server.read_range(client, &range).await?;
        let Some(kv) = found.kvs.into_iter().next() else { return Err(missing()) };
        let mut response = response("application/octet-stream", kv.value);
        response.headers_mut().insert(ETAG, etag(kv.mod_revision));
        return Ok(response);
    }
    let received =
        receive(server, client, Senders::Users, body, Framing::Http, MAX_TRANSACTION).await?;
    let change = match method.as_str() {
        "PUT" => {
            let value = received.bytes.clone();
            let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };
            Op::RequestPut(put)
        }
        "DELETE" => {
            Op::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() })
        }
        _ => return Ok(wrong_method("GET, PUT, DELETE")),
    };
    let compare = condition(&parts.headers, &key)?.into_iter().collect();
    let success = vec![RequestOp { request: Some(change) }];
    let txn = TxnRequest { compare, success, failure: Vec::new() };
    let TxnResponse { header, succeeded, responses } = server.transact(client, txn).await?;
    if !succeeded {
        let message =
            "the precondition failed, so nothing was done; read the key again before you retry";
        return Err(Status::failed_precondition(message));
    }
    let response = responses.into_iter().next().and_then(|response| response.response);
    if matches!(&response, Some(OpResponse::ResponseDeleteRange(delete)) if delete.deleted == 0) {
        return Err(missing());
    }
    let revision = header.map_or(0, |header| header.revision);
    let mut response = json_response(&json!({ "revision": revision }));
    response.headers_mut().insert(ETAG, etag(revision));
    Ok(response)
}

/// Whether the `consistency` parameter of a query string asks for a stale read. We ignore all other
/// parameters, because clients add their own, for example to get past a cache.
fn allows_stale(query: &str) -> Result<bool, Status> {
    let mut allows_stale = false;
    for parameter in query.split('&') {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("consistency", "stale") => allows_stale = true,
            ("consistency", "linearizable") => allows_stale = false,
            ("consistency", other) => {
                return Err(Status::invalid_argument(format!(
                    "consistency must be linearizable (the default) or stale, not {other:?}"
                )));
            }
            _ => {}
        }
    }
    Ok(allows_stale)
}

fn missing() -> Status {
    Status::not_found("there is no such key")
}

fn etag(revision: i64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).unwrap_or(HeaderValue::from_static("\"0\""))
}

/// Turns a write's headers into a compare: `If-Match` with a revision from an `ETag`, `If-Match: *`
/// if the key must exist, or `If-None-Match: *` if it must not.
fn condition(headers: &HeaderMap, key: &Bytes) -> Result<Option<Compare>, Status> {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let (result, revision) = match (text(IF_MATCH), text(IF_NONE_MATCH)) {
        (None, None) => return Ok(None),
        (None, Some("*")) => (CompareResult::Equal, 0),
        (Some("*"), None) => (CompareResult::Greater, 0),
        (Some(tag), None) => match tag.trim_matches('"').parse() {
            Ok(revision) => (CompareResult::Equal, revision),
            Err(_) => return Err(bad_condition()),
        },
        _ => return Err(bad_condition()),
    };
    let mut compare = Compare { key: key.clone(), ..Compare::default() };
    compare.set_result(result);
    compare.set_target(CompareTarget::Mod);
    compare.target_union = Some(TargetUnion::ModRevision(revision));
    Ok(Some(compare))
}

fn bad_condition() -> Status {
    Status::invalid_argument(
        "a write takes at most one condition: If-Match with a revision such as \"7\", If-Match: * \
         if the key must exist, or If-None-Match: * if it must not",
    )
}
