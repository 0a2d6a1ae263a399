//! Connections between machines. The methods block, and fail with the errors of `std::net`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// A network that behaves like TCP.
pub trait Network {
    /// Looks up `host:port`.
    fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>>;

    /// Opens a port at `host:port`.
    fn listen(&self, address: &str) -> io::Result<Box<dyn Port>>;

    /// Fails with `ConnectionRefused` if the machine answers, but nobody listens at that port.
    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Arc<dyn Stream>>;
}

/// An open port. Dropping it closes the port.
pub trait Port: Send {
    /// The address at which the port listens.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Returns the next connection, and where it comes from.
    fn accept(&self) -> io::Result<(Arc<dyn Stream>, SocketAddr)>;
}

/// One end of a connection, which delivers bytes in order and without gaps. `TcpStream` is an
/// example.
///
/// Each stream gets a thread of its own, so its methods may block. Only
/// [`shut_down`](Self::shut_down) is ever called from other threads. Dropping a stream must not
/// block. A dropped stream should close the connection once it has sent the bytes that `send`
/// accepted.
pub trait Stream: Send + Sync {
    /// Waits for some bytes, and returns how many it has read. 0 means that the peer has closed the
    /// connection.
    ///
    /// # Errors
    /// `TimedOut` or `WouldBlock` after the read timeout, and the stream must stay usable then.
    /// After any other error, we drop the stream.
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize>;

    /// Takes at least one of the bytes, and returns how many. Nothing is ever flushed, so don't
    /// hold them back. Block rather than buffer a lot, because heartbeats wait behind your buffer.
    ///
    /// # Errors
    /// `TimedOut` or `WouldBlock` after the write timeout, or any error of the connection.
    fn send(&self, bytes: &[u8]) -> io::Result<usize>;

    /// Not part of the public API. Sends as much as it can without blocking. `send` gets the rest,
    /// and reports any error.
    #[doc(hidden)]
    fn try_send(&self, _bytes: &[u8]) -> usize {
        0
    }

    /// Sets how long each later `receive` and `send` may block. This method is called before the
    /// first `receive` or `send`, and may be called again. Neither timeout is zero.
    ///
    /// # Errors
    /// If the connection is broken.
    fn set_timeouts(&self, read: Duration, write: Duration) -> io::Result<()>;

    /// Makes the current and all later calls of `receive` and `send` return at once, with an error
    /// or the end of the stream. This must not block, and may be called more than once.
    fn shut_down(&self);

    /// Asks the stream to send each write at once, and to block while about `max_unsent` bytes have
    /// yet to leave the machine. If you wrap a `TcpStream`, pass this call on.
    ///
    /// # Errors
    /// If the connection is broken.
    fn keep_latency_low(&self, max_unsent: u32) -> io::Result<()> {
        let _ = max_unsent;
        Ok(())
    }
}

impl Read for &dyn Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(buffer)
    }
}

impl Write for &dyn Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(bytes)
    }

    /// TLS hands us several records at once. With the default, each would take a system call.
    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            [only] => self.send(only),
            _ => self.send(&Vec::from_iter(parts.iter().map(|part| &**part)).concat()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Listens at the first of a name's addresses that this machine has.
///
/// Unlike `TcpListener::bind`, we don't try the next address if the port is in use. With
/// `localhost`, a second program would otherwise listen at the other IP version without an error,
/// or report that the machine lacks IPv6.
pub fn bind(name: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let mut result = Err(io::Error::new(ErrorKind::InvalidInput, "the name has no address"));
    for address in name.to_socket_addrs()? {
        result = TcpListener::bind(address);
        let kind = result.as_ref().err().map(io::Error::kind);
        if matches!(kind, None | Some(ErrorKind::AddrInUse | ErrorKind::PermissionDenied)) {
            break;
        }
    }
    result
}

pub(crate) struct Tcp;

impl Network for Tcp {
    fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(address.to_socket_addrs()?.collect())
    }

    fn listen(&self, address: &str) -> io::Result<Box<dyn Port>> {
        Ok(Box::new(TcpPort { listener: bind(address)? }))
    }

    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Arc<dyn Stream>> {
        Ok(Arc::new(TcpStream::connect_timeout(&address, timeout)?))
    }
}

struct TcpPort {
    listener: TcpListener,
}

/// If another thread is just starting a program, that child has a copy of our socket for a moment.
/// Closing our copy would then leave the port open, and a host that restarts could not listen at
/// it.
#[cfg(target_os = "linux")]
impl Drop for TcpPort {
    fn drop(&mut self) {
        let _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

impl Port for TcpPort {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn accept(&self) -> io::Result<(Arc<dyn Stream>, SocketAddr)> {
        let (stream, sender) = self.listener.accept()?;
        Ok((Arc::new(stream), sender))
    }
}

impl Stream for TcpStream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    #[cfg(target_os = "linux")]
    fn try_send(&self, bytes: &[u8]) -> usize {
        use rustix::net::{SendFlags, send};
        send(self, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).unwrap_or(0)
    }

    fn set_timeouts(&self, read: Duration, write: Duration) -> io::Result<()> {
        // A socket from an async runtime would ignore the timeouts, and fail at once.
        self.set_nonblocking(false)?;
        self.set_read_timeout(Some(read))?;
        self.set_write_timeout(Some(write))
    }

    #[cfg_attr(not(target_os = "linux"), allow(unused_variables))]
    fn keep_latency_low(&self, max_unsent: u32) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(self).set_tcp_notsent_lowat(max_unsent);
        self.set_nodelay(true)
    }

    fn shut_down(&self) {
        let _ = self.shutdown(Shutdown::Both);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_free_again_although_a_child_process_still_has_its_socket() {
        let port = TcpPort { listener: TcpListener::bind("127.0.0.1:0").unwrap() };
        let address = port.local_addr().unwrap();
        let _inherited = port.listener.try_clone().unwrap();
        drop(port);
        Tcp.listen(&address.to_string()).unwrap();
    }
}
