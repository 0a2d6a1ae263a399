#!/usr/bin/env bash
# h2 0.4.21, which is below hyper and tonic: an answer whose headers, body and trailers are all
# ready leaves with two writes as soon as its body has 256 bytes. With 255 bytes it is one.
#
# Each successful answer of gRPC has trailers, so most answers cost a second packet, at the server
# and at the client. It only happens if the stream can write several buffers at once, as a
# `TcpStream` can, which is meant to save writes. A stream that cannot gets one write, up to 1,023
# bytes. Output seen:
#
#   several buffers at once: true,  body of  255 bytes, writes: 1
#   several buffers at once: true,  body of  256 bytes, writes: 2
#   several buffers at once: false, body of  256 bytes, writes: 1
#   several buffers at once: false, body of 1023 bytes, writes: 1
#
# Needs Rust. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/Cargo.toml" <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
bytes = "=1.12.2"
h2 = "=0.4.21"
http = "=1.6.0"
tokio = { version = "=1.54.2", features = ["io-util", "macros", "rt"] }
END
cat > "$dir/src/main.rs" <<'END'
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use std::io::{IoSlice, Result};
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll};
use tokio::io::{AsyncWrite, DuplexStream, WriteHalf};

static WRITES: AtomicUsize = AtomicUsize::new(0);

struct Counted {
    stream: WriteHalf<DuplexStream>,
    is_vectored: bool,
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, bytes: &[u8]) -> Poll<Result<usize>> {
        WRITES.fetch_add(1, SeqCst);
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }
    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context, all: &[IoSlice]) -> Poll<Result<usize>> {
        let bytes: Vec<u8> = all.iter().flat_map(|one| one.iter().copied()).collect();
        self.poll_write(cx, &bytes)
    }
    fn is_write_vectored(&self) -> bool {
        self.is_vectored
    }
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The writes of the server for one answer.
async fn writes(is_vectored: bool, length: usize) -> usize {
    let (near, far) = tokio::io::duplex(1 << 20);
    let (from, stream) = tokio::io::split(far);
    tokio::spawn(async move {
        let stream = tokio::io::join(from, Counted { stream, is_vectored });
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut answer))) = connection.accept().await {
            let mut body = answer.send_response(Response::new(()), false).unwrap();
            body.send_data(Bytes::from(vec![7; length]), false).unwrap();
            body.send_trailers(HeaderMap::new()).unwrap();
        }
    });
    let (mut client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    // The first request also has the handshake, so the second one counts.
    for _ in 0..2 {
        WRITES.store(0, SeqCst);
        let request = Request::get("http://server/").body(()).unwrap();
        let (answer, _) = client.send_request(request, true).unwrap();
        let mut body = answer.await.unwrap().into_body();
        while body.data().await.is_some() {}
        body.trailers().await.unwrap();
    }
    WRITES.load(SeqCst)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let mut seen = Vec::new();
    for (is_vectored, length) in [(true, 255), (true, 256), (false, 256), (false, 1023)] {
        let count = writes(is_vectored, length).await;
        let vectored = format!("{is_vectored},");
        println!("several buffers at once: {vectored:6} body of {length:4} bytes, writes: {count}");
        seen.push(count);
    }
    if seen == [1, 2, 1, 1] { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
END
cargo run --quiet --manifest-path "$dir/Cargo.toml"
