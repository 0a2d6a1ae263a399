//! How a node that cannot serve keeps gRPC clients away, and still answers its operators.
//!
//! etcd's Go client takes turns among all endpoints to which it has a connection, and does not
//! retry a write that is refused. So if one of three nodes were empty or removed and still accepted
//! connections, a third of all writes would fail. etcd simply exits in those states. We cannot
//! close the port, because `kv bootstrap`, `kv status`, the health checks and the page need it most
//! at exactly that time.
//!
//! We can tell the two kinds of client apart by who speaks first. A load-balancing client only
//! considers a connection ready once the server has sent its HTTP/2 settings, and sends no request
//! until then. All other clients send their request straight away. So a node that cannot serve says
//! nothing until it has seen a request, and closes the connection if none comes.

use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

/// What every HTTP/2 client sends first (RFC 9113, section 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// An HTTP/2 frame header has three bytes of length, one of type, and five that we do not need.
pub(super) const FRAME_HEADER: usize = 9;
/// The type of the frame that begins a request.
pub(super) const HEADERS: u8 = 1;
/// How long we wait for a request. It is sent right behind the preface, so this is generous.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// How much we read while looking for a request. Only a few short frames of settings come first.
const MAX_BYTES: usize = 4096;

/// Reads until a request starts or `can_serve` resolves. Returns the bytes that it read, which the
/// caller must replay to the HTTP server.
pub(super) async fn wait_for_request(
    stream: &mut (impl AsyncRead + Unpin), can_serve: impl Future<Output = ()>,
) -> io::Result<Vec<u8>> {
    let refused = || io::Error::other("the client sent no request, and this node cannot serve");
    let mut bytes = Vec::with_capacity(MAX_BYTES);
    let reading = async {
        while !has_request(&bytes) {
            if bytes.len() >= MAX_BYTES || stream.read_buf(&mut bytes).await? == 0 {
                return Err(refused());
            }
        }
        Ok(())
    };
    tokio::select! {
        read = timeout(MAX_WAIT, reading) => read.map_err(|_| refused())??,
        () = can_serve => {}
    }
    Ok(bytes)
}

/// Whether the first bytes of a connection include the beginning of a request.
fn has_request(bytes: &[u8]) -> bool {
    let Some(mut frames) = bytes.strip_prefix(PREFACE) else {
        // Anything that does not start like HTTP/2 must be an HTTP/1 request.
        return !PREFACE.starts_with(bytes);
    };
    while let Some(&[high, middle, low, kind, ..]) = frames.first_chunk::<FRAME_HEADER>() {
        if kind == HEADERS {
            return true;
        }
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        frames = frames.get(FRAME_HEADER + length..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_breaks_the_silence() {
        let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 1, 0, 1, 0, 0];
        let headers = [0, 0, 20, HEADERS, 4, 0, 0, 0, 1];
        let opening = [PREFACE, &settings, &headers].concat();
        for length in 0..opening.len() {
            assert!(!has_request(&opening[..length]), "{length}");
        }
        assert!(has_request(&opening));
        assert!(has_request(b"POST /"));
    }
}
