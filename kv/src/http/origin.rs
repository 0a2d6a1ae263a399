//! Stops other web sites from using a visitor's browser to reach a node.
//!
//! A developer runs `kv demo` and then opens some page, whose script sends requests to
//! `127.0.0.1:2379`. The browser will not show it the responses, but a write would still happen, so
//! we check `Origin`. With DNS rebinding, the page can even make its own host name resolve to our
//! address and read the responses too, so we also check `Host`.

use crate::config::{Config, without_port};
use hyper::Method;
use hyper::header::{HOST, HeaderName, ORIGIN};
use hyper::http::request::Parts;
use std::net::IpAddr;
use tonic::Status;

fn text(parts: &Parts, name: HeaderName) -> Option<&str> {
    parts.headers.get(name).and_then(|value| value.to_str().ok())
}

/// Checks both the host name and the origin of a request.
pub(super) fn check(parts: &Parts, config: &Config) -> Result<(), Status> {
    // HTTP/2 carries the host name in the URI rather than in a header.
    let authority = parts.uri.authority().map(|authority| authority.as_str());
    let host = authority.or(text(parts, HOST)).unwrap_or_default();
    // With a root token, DNS rebinding gains an attacker nothing, so any host name will do.
    if config.root_token_sha256.is_none() && !is_known_host(host, config) {
        let message = format!(
            "this node is not known as {host:?}; use its configured address or its IP address, \
             or protect the cluster with a root token (see `kv init --help`)"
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

/// Checks a POST request, but only if it comes from a browser. Browsers always send `Origin` with a
/// POST and other clients do not, so those can reach the node under any name.
pub(super) fn check_if_from_browser(parts: &Parts, config: &Config) -> Result<(), Status> {
    if parts.headers.contains_key(ORIGIN) { check(parts, config) } else { Ok(()) }
}

/// Whether `host` is a name that no other site can have: an IP address, a name without a domain, or
/// the configured name of a node.
fn is_known_host(host: &str, config: &Config) -> bool {
    let name = without_port(host);
    let is_ip = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let mut urls = config.nodes.iter().flat_map(|node| config.client_urls(node));
    is_ip || !name.contains('.') || urls.any(|url| without_port(&url.address) == name)
}
