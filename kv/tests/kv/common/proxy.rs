//! A TCP proxy between nodes, which lets tests partition the network.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// What happens to the messages from one node to another.
#[derive(Clone, PartialEq)]
pub(crate) enum Line {
    Works,
    /// Nothing arrives, but the connection stays open.
    Hangs,
    /// Works until it has delivered these bytes, and then changes to `Hangs`. This lets a test cut
    /// the line between two steps of one request.
    HangsAfter(Vec<u8>),
    /// The connection is closed, and new ones are refused.
    IsBroken,
}

/// A proxy in front of one node. The cluster knows only one address for each node, so all its peers
/// go through the same proxy.
pub(crate) struct Proxy {
    /// Where the node listens.
    pub(crate) node: String,
    /// Keyed by the Raft address of the node that connects.
    pub(crate) lines: BTreeMap<String, Lines>,
}

/// The two directions between the proxy's node and one peer.
#[derive(Clone)]
pub(crate) struct Lines {
    pub(crate) inbound: watch::Sender<Line>,
    pub(crate) outbound: watch::Sender<Line>,
}

/// A connection begins with six magic bytes and the header of a frame, which starts with its
/// length.
const OPENING_BYTES: usize = 6 + 8;

impl Proxy {
    /// Forwards connections until the test ends.
    pub(crate) async fn start(self, address: &str) {
        let listener = TcpListener::bind(address).await.unwrap();
        let proxy = Arc::new(self);
        tokio::spawn(async move {
            while let Ok((outside, _)) = listener.accept().await {
                tokio::spawn(proxy.clone().serve(outside));
            }
        });
    }

    async fn serve(self: Arc<Self>, mut outside: TcpStream) -> io::Result<()> {
        let mut first = vec![0; OPENING_BYTES];
        outside.read_exact(&mut first).await?;
        first.resize(OPENING_BYTES + usize::from(u16::from_le_bytes([first[6], first[7]])), 0);
        outside.read_exact(&mut first[OPENING_BYTES..]).await?;
        // That frame has the sender's address, and ours.
        let hello = String::from_utf8_lossy(&first);
        let (_, lines) = self.lines.iter().find(|(sender, _)| hello.contains(*sender)).unwrap();
        let Lines { inbound, outbound } = lines.clone();
        if *inbound.borrow() == Line::IsBroken || *outbound.borrow() == Line::IsBroken {
            return Ok(());
        }
        let mut inside = TcpStream::connect(&self.node).await?;
        inside.set_nodelay(true)?;
        outside.set_nodelay(true)?;
        let (from_outside, to_outside) = outside.split();
        let (from_inside, to_inside) = inside.split();
        tokio::select! {
            ended = pass_on(first, from_outside, to_inside, inbound) => ended,
            ended = pass_on(Vec::new(), from_inside, to_outside, outbound) => ended,
        }
    }
}

/// Forwards `bytes` and then everything that arrives, until the link is cut or the connection
/// closes.
async fn pass_on(
    mut bytes: Vec<u8>, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, control: watch::Sender<Line>,
) -> io::Result<()> {
    let mut changes = control.subscribe();
    bytes.reserve(64 << 10);
    while !bytes.is_empty() || from.read_buf(&mut bytes).await? > 0 {
        let line = changes.wait_for(|line| *line != Line::Hangs).await.unwrap().clone();
        match line {
            Line::IsBroken => break,
            Line::HangsAfter(last) if bytes.windows(last.len()).any(|window| window == last) => {
                control.send_replace(Line::Hangs);
            }
            _ => {}
        }
        to.write_all(&bytes).await?;
        bytes.clear();
    }
    Ok(())
}
