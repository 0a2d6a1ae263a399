//! Refuses requests that a page of another site sends through the browser of a user.

use crate::config::{Config, without_port};
use hyper::Method;
use hyper::header::{HOST, HeaderName, ORIGIN};
use hyper::http::request::Parts;
use std::net::IpAddr;
use tonic::Status;

fn text(parts: &Parts, name: HeaderName) -> Option<&str> {
    parts.headers.get(name).and_then(|value| value.to_str().ok())
}

/// Checks any request.
pub(super) fn check(parts: &Parts, config: &Config) -> Result<(), Status> {
    // In HTTP/2, the name of the host is a part of the address.
    let authority = parts.uri.authority().map(|authority| authority.as_str());
    let host = authority.or(text(parts, HOST)).unwrap_or_default();
    // With DNS rebinding, a page of another site can reach this node under its own name. But it has
    // no token.
    if config.root_token_sha256.is_none() && !is_known_host(host, config) {
        let message = format!(
            "this node is not known as {host:?}; use its address in the configuration or its IP \
             address, or protect the cluster with tokens, see `kv init --help`"
        );
        return Err(Status::permission_denied(message));
    }
    // Browsers send the origin `null` for pages that hide theirs.
    if let Some(origin) = text(parts, ORIGIN)
        && origin.split_once("://").is_none_or(|(_, origin)| origin != host)
        && parts.method != Method::GET
    {
        return Err(Status::permission_denied(format!("a page at {origin:?} may not write here")));
    }
    Ok(())
}

/// Checks a request with the method POST. Only browsers send an origin with it, and they always do.
/// So other clients can use any name for the node.
pub(super) fn check_page(parts: &Parts, config: &Config) -> Result<(), Status> {
    if parts.headers.contains_key(ORIGIN) { check(parts, config) } else { Ok(()) }
}

/// Whether another site cannot have this name: it is an IP address, a name without a domain, or
/// that of a node.
fn is_known_host(host: &str, config: &Config) -> bool {
    let name = without_port(host);
    let is_ip = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    is_ip || !name.contains('.') || config.nodes.iter().any(|node| without_port(&node.http) == name)
}
