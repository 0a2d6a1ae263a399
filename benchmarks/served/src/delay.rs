//! A proxy that makes a server seem far away.

use crate::load::Result;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Returns an address from which everything reaches `target` after `delay`, in both directions.
pub fn proxy(target: &'static str, delay: Duration) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(target) else { continue };
            thread::spawn(move || {
                thread::scope(|scope| {
                    scope.spawn(|| forward(&client, &server, delay));
                    forward(&server, &client, delay);
                });
            });
        }
    });
    Ok(address)
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, delay: Duration) {
    let _ = to.set_nodelay(true);
    let (sender, in_transit) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::scope(|scope| {
        scope.spawn(move || {
            for (arrival, bytes) in in_transit {
                thread::sleep(arrival.saturating_duration_since(Instant::now()));
                let _ = to.write_all(&bytes);
            }
            let _ = to.shutdown(Shutdown::Both);
        });
        let mut buffer = [0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now() + delay, buffer[..count].to_vec()));
        }
        drop(sender);
    });
}
