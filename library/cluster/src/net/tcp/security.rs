//! Sets up a socket, with or without TLS.

#[cfg(feature = "tls")]
use super::tls::Tls;
use little_raft_system::streams::Stream;
use std::io::{self, Read, Write};
use std::time::Duration;

/// We give up on a connection that delivers nothing for this long. It is ten times the interval
/// between reports, and enough for TCP to resend a lost segment several times.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// What we read frames from and write them to: a socket, or TLS on top of one.
pub(super) trait Wire: Read + Write {}

impl<S: Read + Write> Wire for S {}

/// How connections are protected.
#[derive(Clone, Debug)]
pub(crate) enum Security {
    None,
    #[cfg(feature = "tls")]
    Tls(Tls),
}

impl Security {
    /// Prepares a connection that we have dialed.
    pub(super) fn connect<'a>(&self, socket: &'a dyn Stream) -> io::Result<Box<dyn Wire + 'a>> {
        configure(socket)?;
        match self {
            Security::None => Ok(Box::new(socket)),
            #[cfg(feature = "tls")]
            Security::Tls(tls) => Ok(Box::new(tls.connect(socket)?)),
        }
    }

    /// Prepares a connection that we have accepted.
    pub(super) fn accept<'a>(&self, socket: &'a dyn Stream) -> io::Result<Box<dyn Wire + 'a>> {
        configure(socket)?;
        match self {
            Security::None => Ok(Box::new(socket)),
            #[cfg(feature = "tls")]
            Security::Tls(tls) => Ok(Box::new(tls.accept(socket)?)),
        }
    }
}

fn configure(socket: &dyn Stream) -> io::Result<()> {
    // On a slow link, the kernel would otherwise take megabytes from one group, and the other
    // groups' heartbeats would have to wait behind them. This is a few of our writes.
    socket.keep_latency_low(128 << 10)?;
    socket.set_timeouts(TIMEOUT, TIMEOUT)
}
