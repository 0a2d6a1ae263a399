//! Stands between the other replicas and one port, and damages, slows or swallows what they send.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

/// Gets the number of the connection, and some bytes on their way to the port, which it may change.
pub(crate) type Filter = dyn Fn(usize, &mut Vec<u8>) + Send + Sync;

/// Returns the address of the proxy, which lives as long as the process.
pub(crate) fn proxy(target: String, filter: Arc<Filter>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for (number, client) in listener.incoming().flatten().enumerate() {
            let Ok(server) = TcpStream::connect(&target) else { continue };
            let filter = filter.clone();
            relay(client, server, move |bytes| filter(number, bytes));
        }
    });
    address
}

/// Joins two connections in the background, and filters what the client sends.
pub(crate) fn relay(
    client: TcpStream, server: TcpStream, filter: impl Fn(&mut Vec<u8>) + Send + 'static,
) {
    thread::spawn(move || {
        client.set_nonblocking(false)?;
        server.set_nonblocking(false)?;
        thread::scope(|scope| {
            scope.spawn(|| pump(&server, &client, |_| {}));
            pump(&client, &server, filter)
        })
    });
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, filter: impl Fn(&mut Vec<u8>)) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut buffer = [0; 8 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let mut bytes = buffer[..count].to_vec();
        filter(&mut bytes);
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both)
}
