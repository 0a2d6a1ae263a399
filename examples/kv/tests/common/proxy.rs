//! Connections that can be interrupted.

use little_raft_sim::free_address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// What happens to the connections of a proxy.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Line {
    Works,
    /// Nothing arrives, but connections stay open.
    Hangs,
    /// Connections are closed.
    IsBroken,
}

/// Passes connections on to an address.
pub(crate) struct Proxy {
    pub(crate) address: String,
    pub(crate) line: watch::Sender<Line>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn start(to: String) -> Proxy {
        let address = free_address();
        let listener = TcpListener::bind(&address).await.unwrap();
        let (line, present) = watch::channel(Line::Works);
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(&to).await else { continue };
                let (near_in, near_out) = near.into_split();
                let (far_in, far_out) = far.into_split();
                tokio::spawn(carry(near_in, far_out, present.clone()));
                tokio::spawn(carry(far_in, near_out, present.clone()));
            }
        });
        Proxy { address, line, task }
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut line: watch::Receiver<Line>) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        let works =
            line.wait_for(|line| *line != Line::Hangs).await.is_ok_and(|line| *line == Line::Works);
        if !works || to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}
