//! Carries Raft's connections as HTTP upgrades, so that they can share axum's port.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use hyper_util::{rt::TokioIo, server::conn::auto::upgrade::downcast};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

pub fn dial(address: &str) -> io::Result<TcpStream> {
    let target = address.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&target, Duration::from_secs(2))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    let headers = format!("Host: {address}\r\nConnection: upgrade\r\nUpgrade: raft\r\n");
    stream.write_all(format!("GET /raft HTTP/1.1\r\n{headers}\r\n").as_bytes())?;
    // A larger buffer could swallow bytes that follow the response.
    let lines = BufReader::with_capacity(1, (&stream).take(4096)).lines();
    let head = Vec::from_iter(lines.map_while(Result::ok).take_while(|line| !line.is_empty()));
    let is_upgraded = head.first().is_some_and(|status| status.starts_with("HTTP/1.1 101"));
    if is_upgraded { Ok(stream) } else { Err(io::Error::other(format!("no upgrade: {head:?}"))) }
}

pub fn route<S: Clone + Send + Sync + 'static>(
    accept: impl FnOnce(TcpStream) -> io::Result<()> + Clone + Send + Sync + 'static,
) -> MethodRouter<S> {
    get(|request: Request| async {
        // If any step fails, the connection closes, and the peer dials again.
        tokio::spawn(async {
            let upgraded = hyper::upgrade::on(request).await.ok()?;
            let parts = downcast::<TokioIo<tokio::net::TcpStream>>(upgraded).ok()?;
            let stream = parts.io.into_inner().into_std().ok()?;
            stream.set_nonblocking(false).and_then(|()| accept(stream)).ok()
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "raft")])
    })
}
