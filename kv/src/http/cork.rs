//! Sends everything that the HTTP server writes in one turn with as few system calls as possible.
//!
//! The `h2` crate flushes after every data frame, which usually has 16 KB, and writes the frame's
//! header separately. So a page of a list would take hundreds of system calls, each of which wakes
//! the client. We ignore its flushes, and instead send what has piled up whenever the connection's
//! future has run out of work. That adds no delay, and works like `TCP_CORK`. It also saves the
//! second write of a small answer, which `testing/findings/h2-second-write.sh` shows.

use crate::http::authority::AuthorityFilter;
use crate::lock;
use bytes::{Buf, BytesMut};
use futures_util::future::maybe_done;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// We send early once this many bytes have piled up. It is also the most that we hold for a client
/// that has stopped reading, and about the largest packet that the kernel builds.
const MAX_UNSENT: usize = 64 << 10;
/// After a write of this size, more are likely to follow, so we allocate the whole buffer at once.
const LARGE_WRITE: usize = 4 << 10;

/// Any kind of connection. We box these, so that the HTTP server only has to be compiled once.
pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// A socket whose output only leaves while [`drive`](Self::drive) is running. Its input goes
/// through an [`AuthorityFilter`].
#[derive(Clone)]
pub(super) struct Corked(Arc<Mutex<Buffered>>);

struct Buffered {
    socket: Box<dyn Socket>,
    filter: AuthorityFilter,
    unsent: BytesMut,
    /// Whether we have told the server to wait, because the socket was full.
    is_server_waiting: bool,
}

impl Buffered {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        // An idle connection should not keep a buffer.
        self.unsent = BytesMut::new();
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_send_for_server(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = self.poll_send(context);
        self.is_server_waiting = sent.is_pending();
        sent
    }
}

impl Corked {
    pub(super) fn new(socket: Box<dyn Socket>) -> Corked {
        let filter = AuthorityFilter::default();
        let buffered =
            Buffered { socket, filter, unsent: BytesMut::new(), is_server_waiting: false };
        Corked(Arc::new(Mutex::new(buffered)))
    }

    /// Runs `serving`, which writes to a clone of this socket, until it has finished and all of its
    /// output has been sent.
    pub(super) async fn drive(
        &self, serving: impl Future<Output = io::Result<()>>,
    ) -> io::Result<()> {
        let mut serving = pin!(maybe_done(serving));
        poll_fn(|context| {
            let is_finished = serving.as_mut().poll(context).is_ready();
            let mut buffered = lock(&self.0);
            ready!(buffered.poll_send(context))?;
            if is_finished {
                return Poll::Ready(serving.as_mut().take_output().unwrap_or(Ok(())));
            }
            // The server was waiting for the socket, but we have just emptied the buffer ourselves.
            // The socket will not wake it for that, so we have to.
            if std::mem::take(&mut buffered.is_server_waiting) {
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }
}

impl AsyncRead for Corked {
    fn poll_read(
        self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Buffered { socket, filter, .. } = &mut *lock(&self.0);
        filter.poll_read(socket, context, to)
    }
}

impl AsyncWrite for Corked {
    fn poll_write(
        self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffered = lock(&self.0);
        if buffered.unsent.len() >= MAX_UNSENT {
            ready!(buffered.poll_send_for_server(context))?;
        }
        let room = MAX_UNSENT - buffered.unsent.len();
        if bytes.len() >= LARGE_WRITE {
            buffered.unsent.reserve(room);
        }
        let taken = bytes.len().min(room);
        buffered.unsent.extend_from_slice(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = lock(&self.0);
        ready!(buffered.poll_send_for_server(context))?;
        Pin::new(&mut buffered.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test]
    async fn everything_arrives_through_a_slow_socket_before_the_server_finishes() {
        let (socket, mut client) = duplex(1000);
        let corked = Corked::new(Box::new(socket));
        let sent: Vec<u8> = (0..200_000u32).map(|number| (number % 251) as u8).collect();
        let mut server = corked.clone();
        let serving = corked.drive(async {
            server.write_all(&sent).await?;
            // The client only answers once it has everything.
            server.read_u8().await?;
            server.write_all(b"bye").await
        });
        let reading = async {
            let mut received = vec![0; sent.len()];
            client.read_exact(&mut received).await?;
            assert!(received == sent);
            client.write_u8(1).await?;
            client.read_exact(&mut received[..3]).await
        };
        tokio::try_join!(serving, reading).unwrap();
    }
}
