//! Answers scrapes over HTTP. Anybody may be able to reach this port, and the replicas need file
//! descriptors too, so a client only gets one request, little time, and a few connections.

use little_raft_cluster::transport::bind;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Beyond this many connections we close the oldest, so that idle connections cannot keep a scrape
/// out.
const MAX_CONNECTIONS: usize = 16;
/// We close a connection that is idle for this long. It is Prometheus' default timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// We read no more of a request than this, which is the usual limit for HTTP's headers.
const MAX_REQUEST_BYTES: u64 = 16 << 10;
/// How long we pause after `accept` fails. It only keeps us from spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type Render = Arc<dyn Fn() -> String + Send + Sync>;

/// Dropping this closes the port.
pub(crate) struct MetricsPort {
    address: SocketAddr,
    is_closing: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl MetricsPort {
    pub(crate) fn open(address: &str, render: Render) -> io::Result<MetricsPort> {
        let listener = bind(address)?;
        let address = listener.local_addr()?;
        let is_closing = Arc::new(AtomicBool::new(false));
        let thread = thread::Builder::new().name("raft metrics".into()).spawn({
            let is_closing = is_closing.clone();
            move || accept(&listener, &render, &is_closing)
        })?;
        Ok(MetricsPort { address, is_closing, thread: Some(thread) })
    }
}

impl Drop for MetricsPort {
    fn drop(&mut self) {
        self.is_closing.store(true, SeqCst);
        // The only way to wake a thread from `accept` is to connect to it.
        let mut address = self.address;
        if address.ip().is_unspecified() {
            let is_ipv4 = address.is_ipv4();
            address.set_ip(if is_ipv4 {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        if TcpStream::connect_timeout(&address, IDLE_TIMEOUT).is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
    }
}

fn accept(listener: &TcpListener, render: &Render, is_closing: &AtomicBool) {
    // Oldest first. Each connection is open for as long as its thread runs.
    let mut connections: Vec<(Weak<TcpStream>, JoinHandle<()>)> = Vec::new();
    while !is_closing.load(SeqCst) {
        let started = listener.accept().and_then(|(stream, _)| {
            let stream = Arc::new(stream);
            let weak = Arc::downgrade(&stream);
            let render = render.clone();
            // If this fails, the client has gone away.
            let serve = move || _ = answer(&stream, &render);
            Ok((weak, thread::Builder::new().name("raft scrape".into()).spawn(serve)?))
        });
        match started {
            Ok(connection) => connections.push(connection),
            Err(_) => thread::sleep(ACCEPT_RETRY_DELAY),
        }
        connections.retain(|(_, thread)| !thread.is_finished());
        if connections.len() > MAX_CONNECTIONS {
            let (stream, thread) = connections.remove(0);
            if let Some(stream) = stream.upgrade() {
                let _ = stream.shutdown(Shutdown::Both);
            }
            let _ = thread.join();
        }
    }
}

/// Any request gets the metrics, whatever its path is.
fn answer(mut stream: &TcpStream, render: &Render) -> io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let mut request = stream.take(MAX_REQUEST_BYTES);
    let mut is_head = None;
    for line in BufReader::new(&mut request).split(b'\n') {
        let line = line?;
        let is_head = *is_head.get_or_insert(line.starts_with(b"HEAD "));
        if line.trim_ascii().is_empty() {
            let body = render();
            let head = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: {}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                prometheus::TEXT_FORMAT,
                body.len()
            );
            return stream.write_all(if is_head { head } else { head + &body }.as_bytes());
        }
    }
    if request.limit() == 0 {
        let refusal = "HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n";
        stream.write_all(refusal.as_bytes())?;
    }
    Ok(())
}
