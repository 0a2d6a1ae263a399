//! A proxy in front of a node. It can stop passing messages on, or break off in the middle of one.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::thread;
use std::time::Duration;
use test_support::free_address;

/// Accepts connections at an address, and passes them on to a node.
pub struct Proxy {
    /// Where others reach the node.
    pub address: String,
    /// Where the node listens.
    pub listen: String,
    faults: Arc<Faults>,
}

#[derive(Default)]
struct Faults {
    /// Each connection belongs to one of eight groups, with a bit each. Nothing passes in these
    /// groups.
    cut: AtomicU8,
    /// The next message breaks off, and its connection with it.
    breaks: AtomicBool,
}

impl Proxy {
    pub fn new() -> Proxy {
        let outside = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = outside.local_addr().unwrap().to_string();
        let listen = free_address();
        let faults = Arc::new(Faults::default());
        let proxy = Proxy { address, listen: listen.clone(), faults: faults.clone() };
        thread::spawn(move || {
            for outside in outside.incoming().flatten() {
                // The node does not run at the moment.
                let Ok(inside) = TcpStream::connect(&listen) else { continue };
                let group = 1 << rand::random_range(0..8);
                let pairs = [
                    (outside.try_clone().unwrap(), inside.try_clone().unwrap()),
                    (inside, outside),
                ];
                for (from, to) in pairs {
                    let faults = faults.clone();
                    thread::spawn(move || pass_on(from, to, group, &faults));
                }
            }
        });
        proxy
    }

    /// Nothing passes any more in some connections, or in all of them. What is sent meanwhile
    /// arrives when the cut is over.
    pub fn cut(&self, groups: u8) {
        self.faults.cut.store(groups, Ordering::Relaxed);
    }

    /// One of the next messages arrives only in part.
    pub fn break_off(&self) {
        self.faults.breaks.store(true, Ordering::Relaxed);
    }
}

fn pass_on(mut from: TcpStream, mut to: TcpStream, group: u8, faults: &Faults) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length) = from.read(&mut buffer)
        && length > 0
    {
        while faults.cut.load(Ordering::Relaxed) & group != 0 {
            thread::sleep(Duration::from_millis(2));
        }
        if faults.breaks.swap(false, Ordering::Relaxed) {
            let _ = to.write_all(&buffer[..rand::random_range(0..length)]);
            break;
        }
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
