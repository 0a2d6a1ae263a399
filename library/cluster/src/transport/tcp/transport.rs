//! Where connections come from, and how their two ends authenticate each other.

use super::frame::{MAGIC, invalid, read_array};
use super::noise::{self, Keys};
use super::secret::{self, Access};
#[cfg(feature = "tls")]
use super::tls::Tls;
use crate::api::address::{Address, is_loopback};
use crate::transport::notices::{Notices, SECRET_IS_OPTIONAL};
use crate::util::logger::Logger;
use crate::util::subjects::NETWORK;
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

/// What we read frames from and write them to: a stream, or encryption on top of one.
pub(super) trait Wire: Read + Write {}

impl<S: Read + Write> Wire for S {}

/// How the peer on an accepted connection has authenticated itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Credential {
    /// A certificate, or one of our secrets.
    Valid,
    /// The peer has shown no credential, but we trust the network.
    NotNeeded,
    /// The peer has shown no credential, and needs one. We only send it the reason for our refusal.
    Missing,
}

type Dial = dyn Fn(&str) -> io::Result<Arc<dyn Stream>> + Send + Sync;

/// How a [`Host`](crate::Host) gets its connections: on a TCP port of its own, or from your
/// program.
///
/// **Beyond loopback, a host needs TLS or a [shared secret](Self::with_secret),** or it refuses to
/// start. What counts is the address at which it listens or, with streams of your own, the address
/// that it announces.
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
/// In the repository, `docs/controllers.md` shares a port with axum, and `examples/grpc_store` carries
/// the streams over gRPC.
#[derive(Clone)]
pub struct Transport {
    custom: Option<Arc<Dial>>,
    listening_address: Option<String>,
    /// The secrets, possibly including `none`. We dial with each in turn, and accept any of them.
    pub(super) access: Vec<Access>,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
}

impl Transport {
    /// The host listens at its own address, and dials its peers' addresses.
    pub fn tcp() -> Transport {
        Transport {
            custom: None,
            listening_address: None,
            access: Vec::new(),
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
    /// With TLS, a host uses no shared secret.
    #[cfg(feature = "tls")]
    pub fn with_tls(self, tls: Tls) -> Transport {
        Transport { tls: Some(tls), ..self }
    }

    /// Only lets in hosts that know a secret, and encrypts all connections. A secret is 64 random
    /// hexadecimal digits, as `openssl rand -hex 32` prints them.
    ///
    /// Most programs need not call this. Unless they give us a secret here, we take it from the
    /// variable `RAFT_SECRET`, or from the file that `RAFT_SECRET_FILE` names.
    ///
    /// `secrets` is a list of up to eight, separated by commas or white space. We dial with each in
    /// turn, and accept any of them, so a running cluster can go from `OLD` to `NEW,OLD` to `NEW`.
    /// The entry `none` says that the network is trusted, and lets anybody in. Beyond loopback, a
    /// host warns for as long as it has `none` beside a secret.
    ///
    /// ```
    /// use little_raft_cluster::transport::Transport;
    ///
    /// let behind_a_firewall = Transport::tcp().with_secret("none")?;
    /// assert!(Transport::tcp().with_secret("a password").is_err());
    /// # Ok::<(), std::io::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidInput`](io::ErrorKind::InvalidInput) if the list is malformed.
    pub fn with_secret(self, secrets: &str) -> io::Result<Transport> {
        Ok(Transport { access: secret::parse(secrets)?, ..self })
    }

    /// Decides which secrets we use when listening at `address`. Fails if other machines could
    /// connect without a credential, unless the user has allowed that with `none`. `own` is the
    /// address by which our peers know us.
    pub(super) fn settle_access(&mut self, address: &str, own: &Address) -> io::Result<Notices> {
        let is_loopback = is_loopback(address);
        self.access = match self.has_tls() {
            true => vec![Access::Open],
            false => secret::choose(&self.access, is_loopback, address)?,
        };
        let has_secret = self.access.iter().any(|access| *access != Access::Open);
        let notices = Notices {
            refusals: Logger::new(format!("host {own}")),
            is_secret_optional: !is_loopback && has_secret && self.access.contains(&Access::Open),
            certificate: Box::new(Vec::new),
        };
        if notices.is_secret_optional {
            log::warn!(target: NETWORK, "host {own} {SECRET_IS_OPTIONAL}");
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls.clone() {
            tls.serve_at(own.as_str());
            return Ok(Notices { certificate: Box::new(move || tls.warnings()), ..notices });
        }
        Ok(notices)
    }

    fn has_tls(&self) -> bool {
        cfg_select! {
            feature = "tls" => self.tls.is_some(),
            _ => false,
        }
    }

    /// Where a process with this address listens. `None` if the program supplies the streams.
    pub(super) fn listening_address<'a>(&'a self, own: &'a str) -> Option<&'a str> {
        self.custom.is_none().then(|| self.listening_address.as_deref().unwrap_or(own))
    }

    /// Whether any thread can write to our sockets without blocking.
    pub(super) fn allows_direct_writes(&self) -> bool {
        !self.has_tls() && self.custom.is_none()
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

    /// Configures a socket that we have dialed, and does any TLS or Noise handshake. Also returns
    /// the connection's keys, if it uses a secret.
    pub(super) fn prepare_dialed<'a>(
        &self, socket: &'a dyn Stream, _address: &str, access: &Access,
    ) -> io::Result<(Box<dyn Wire + 'a>, Option<Keys>)> {
        configure(socket)?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok((Box::new(tls.connect(socket, _address)?), None));
        }
        let Access::Secret(secret) = access else { return Ok((Box::new(socket), None)) };
        let wire = noise::connect(socket, secret)?;
        let keys = wire.keys.clone();
        Ok((Box::new(wire), Some(keys)))
    }

    /// Configures a socket that we have accepted, and does any TLS or Noise handshake. The next
    /// thing to read is the peer's `Hello`.
    pub(super) fn prepare_accepted<'a>(
        &self, mut socket: &'a dyn Stream,
    ) -> io::Result<(Box<dyn Wire + 'a>, Credential)> {
        configure(socket)?;
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok((skip_magic(tls.accept(socket)?)?, Credential::Valid));
        }
        let is_open = self.access.contains(&Access::Open);
        match read_array(&mut socket)? {
            noise::MAGIC => {
                let wire = noise::accept(socket, &self.access)?;
                Ok((skip_magic(wire)?, Credential::Valid))
            }
            MAGIC if is_open => Ok((Box::new(socket), Credential::NotNeeded)),
            MAGIC => Ok((Box::new(socket), Credential::Missing)),
            _ => Err(foreign_protocol()),
        }
    }
}

fn skip_magic<'a>(mut wire: impl Wire + 'a) -> io::Result<Box<dyn Wire + 'a>> {
    if read_array(&mut wire)? != MAGIC {
        return Err(foreign_protocol());
    }
    Ok(Box::new(wire))
}

pub(super) fn foreign_protocol() -> io::Error {
    invalid("the peer does not speak our protocol, or only one side uses TLS")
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
