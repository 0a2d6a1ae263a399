//! Addresses for tests that start nodes.

use std::net::TcpStream;
use std::sync::atomic::{AtomicU16, Ordering};

/// A loopback address on which no program listens. Each call returns another one.
///
/// The port is below those that systems give to outgoing connections. So it is still free when a
/// node that was stopped starts again.
pub fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Processes that run at the same time should not choose the same ports.
    let first = (std::process::id() % 200) as u16 * 90;
    loop {
        let port = 10_000 + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        let address = format!("127.0.0.1:{port}");
        // This test opens no listener. A process that another thread starts at this moment would
        // keep the listener open for a short time, and the port would be in use.
        if TcpStream::connect(&address).is_err() {
            return address;
        }
    }
}
