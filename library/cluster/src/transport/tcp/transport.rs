//! Where connections come from, and whether they use TLS.

#[cfg(feature = "tls")]
use super::tls::Tls;
use little_raft_system::network;
use little_raft_system::streams::Stream;
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

/// We give up on a connection that delivers nothing for this long. It is ten times the interval
/// between reports, and enough for TCP to resend a lost segment several times.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for TCP to send its first segment twice. TCP waits ever longer between further attempts,
/// so with a longer timeout we would be slow to notice that a partition has healed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What we read frames from and write them to: a stream, or TLS on top of one.
pub(super) trait Wire: Read + Write {}

impl<S: Read + Write> Wire for S {}

type Dial = dyn Fn(&str) -> io::Result<Arc<dyn Stream>> + Send + Sync;

/// How a [`Host`](crate::Host) gets its connections: on a TCP port of its own, or from your
/// program.
///
/// With streams of your own, Raft can share a port with your other traffic. Here, Raft's
/// connections begin with a zero byte:
///
/// ```no_run
/// use little_raft_cluster::Host;
/// use little_raft_cluster::transport::Transport;
/// use std::io::{self, Read, Write};
/// use std::net::{TcpListener, TcpStream, ToSocketAddrs};
/// use std::{thread, time::Duration};
/// # fn serve_client(_: TcpStream) -> io::Result<()> { Ok(()) }
///
/// let transport = Transport::custom(|address| {
///     let address = address.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
///     let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
///     stream.write_all(&[0])?;
///     Ok(stream)
/// });
/// let host = Host::open_with("data", "shop", "10.0.0.1:80", transport)?;
///
/// // Start your groups, and then:
/// for mut stream in TcpListener::bind("10.0.0.1:80")?.incoming().flatten() {
///     let host = host.clone();
///     thread::spawn(move || {
///         let mut first = [1];
///         stream.set_read_timeout(Some(Duration::from_secs(5)))?;
///         stream.peek(&mut first)?;
///         if first != [0] {
///             return serve_client(stream);
///         }
///         stream.read_exact(&mut first)?;
///         host.accept(stream)
///     });
/// }
/// # Ok::<(), io::Error>(())
/// ```
///
/// Your clients can then reach Raft too, so either authenticate the peers yourself, or add TLS.
/// `examples/grpc_store` in the repository carries the streams over gRPC.
#[derive(Clone)]
pub struct Transport {
    custom: Option<Arc<Dial>>,
    listening_address: Option<String>,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
}

impl Transport {
    /// The host listens at its own address, and dials its peers' addresses.
    pub fn tcp() -> Transport {
        Transport {
            custom: None,
            listening_address: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Like [`tcp`](Self::tcp), but the host listens at this `host:port`, such as `0.0.0.0:7000`.
    /// Use it if the host's own address belongs to a proxy or a NAT.
    pub fn tcp_at(address: impl Into<String>) -> Transport {
        let mut transport = Transport::tcp();
        transport.listening_address = Some(address.into());
        transport
    }

    /// The host opens no port, and calls `dial` with a peer's address whenever it needs a
    /// connection. At that peer, pass the other end to
    /// [`Host::accept`](crate::Host::accept). An address can be any text of 1 to 260 ASCII
    /// characters without spaces, and upper and lower case count as the same.
    ///
    /// `dial` runs on a thread that only serves that peer, so it may block. It must give up after a
    /// few seconds, because we don't try again until it returns. If you can tell that the peer's
    /// process is gone, fail with [`ConnectionRefused`](io::ErrorKind::ConnectionRefused). The
    /// peer's groups then elect a new leader without waiting for their timeout.
    pub fn custom<S: Stream + 'static>(
        dial: impl Fn(&str) -> io::Result<S> + Send + Sync + 'static,
    ) -> Transport {
        let mut transport = Transport::tcp();
        transport.custom = Some(Arc::new(move |address| Ok(Arc::new(dial(address)?))));
        transport
    }

    /// Uses mutual TLS on all connections, including your own streams. This needs the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn with_tls(self, tls: Tls) -> Transport {
        Transport { tls: Some(tls), ..self }
    }

    /// Where a process with this address listens. `None` if the program supplies the streams.
    pub(super) fn listening_address<'a>(&'a self, own: &'a str) -> Option<&'a str> {
        self.custom.is_none().then(|| self.listening_address.as_deref().unwrap_or(own))
    }

    /// Whether frames go straight into TCP sockets, so that any thread can write them.
    pub(super) fn is_plain_tcp(&self) -> bool {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return false;
        }
        self.custom.is_none()
    }

    pub(super) fn dial(&self, address: &str) -> io::Result<Arc<dyn Stream>> {
        if let Some(dial) = &self.custom {
            return dial(address);
        }
        let mut last_error = io::Error::other("the host name does not resolve to any address");
        for address in network().resolve(address)? {
            match network().connect(address, CONNECT_TIMEOUT) {
                Ok(socket) => return Ok(socket),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    pub(super) fn prepare_dialed<'a>(
        &self, socket: &'a dyn Stream, _address: &str,
    ) -> io::Result<Box<dyn Wire + 'a>> {
        configure(socket)?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok(Box::new(tls.connect(socket, _address)?));
        }
        Ok(Box::new(socket))
    }

    pub(super) fn prepare_accepted<'a>(
        &self, socket: &'a dyn Stream,
    ) -> io::Result<Box<dyn Wire + 'a>> {
        configure(socket)?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok(Box::new(tls.accept(socket)?));
        }
        Ok(Box::new(socket))
    }
}

fn configure(socket: &dyn Stream) -> io::Result<()> {
    // On a slow link, the kernel would otherwise take megabytes from one group, and the other
    // groups' heartbeats would have to wait behind them. The limit is the size of a few of our
    // writes.
    socket.keep_latency_low(128 << 10)?;
    socket.set_timeouts(TIMEOUT, TIMEOUT)
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Transport");
        fields.field("has_own_port", &self.custom.is_none()).finish_non_exhaustive()
    }
}
