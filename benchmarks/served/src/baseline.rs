//! The baseline: three processes that store data without consensus.
//!
//! One process receives the clients' requests, and batches whatever has arrived. Each process
//! writes the batch to its disk with one fsync. The clients get their responses once the first
//! process and one other have it. There is no log, no term and no election, and nothing is checked.

use crate::load::{Load, Result, Run, VALUE, retry};
use crate::process::Process;
use crate::{System, baseline_client};
use mio::{Events, Interest, Poll, Token, net::TcpListener, net::TcpStream};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, Write};
use std::path::Path;

pub const SYSTEM: System = System {
    name: "baseline",
    start,
    write,
    read: None,
    failover: None,
    independent_callers: None,
    has_etcd_api: false,
};

const LEADER: &str = "127.0.0.1:7301";
const FOLLOWERS: [&str; 2] = ["127.0.0.1:7302", "127.0.0.1:7303"];
/// Writes wrap around at this size, so that the file never grows.
const FILE_SIZE: usize = 64 << 20;

fn start(dir: &Path) -> Result<Vec<Process>> {
    let mut processes = Vec::new();
    for address in [FOLLOWERS[0], FOLLOWERS[1], LEADER] {
        let path = dir.join(address.replace(':', "-"));
        processes.push(Process::spawn_self(&["serve-baseline", address, &path.to_string_lossy()])?);
    }
    Ok(processes)
}

fn write(load: &Load) -> Result<Run> {
    retry(|| Ok(std::net::TcpStream::connect(LEADER)?))?;
    baseline_client::run(load, LEADER)
}

pub fn serve(arguments: &[String]) -> Result<()> {
    let disk = Disk::create(Path::new(&arguments[1]))?;
    if arguments[0] == LEADER { lead(disk) } else { follow(&arguments[0], disk) }
}

struct Disk {
    file: File,
    written: usize,
}

impl Disk {
    fn create(path: &Path) -> Result<Disk> {
        let mut file = File::create(path)?;
        file.write_all(&vec![0; FILE_SIZE])?;
        file.sync_all()?;
        Ok(Disk { file, written: FILE_SIZE })
    }

    fn append(&mut self, batch: &[u8]) -> Result<()> {
        if self.written + batch.len() > FILE_SIZE {
            self.file.rewind()?;
            self.written = 0;
        }
        self.file.write_all(batch)?;
        self.file.sync_data()?;
        self.written += batch.len();
        Ok(())
    }
}

/// Receives and persists one batch after the other. Each begins with its length.
fn follow(address: &str, mut disk: Disk) -> Result<()> {
    let (mut leader, _) = std::net::TcpListener::bind(address)?.accept()?;
    leader.set_nodelay(true)?;
    let mut batch = Vec::new();
    loop {
        let mut length = [0; 4];
        leader.read_exact(&mut length)?;
        batch.resize(u32::from_le_bytes(length) as usize, 0);
        leader.read_exact(&mut batch)?;
        disk.append(&batch)?;
        leader.write_all(&[1])?;
    }
}

struct Client {
    stream: TcpStream,
    /// How many bytes of an incomplete request have arrived.
    rest: usize,
}

fn lead(mut disk: Disk) -> Result<()> {
    let mut followers = Followers::connect()?;
    let mut poll = Poll::new()?;
    let mut listener = TcpListener::bind(LEADER.parse()?)?;
    poll.registry().register(&mut listener, Token(0), Interest::READABLE)?;
    let mut clients: BTreeMap<usize, Client> = BTreeMap::new();
    let mut latest = 0;
    let mut events = Events::with_capacity(1024);
    let mut buffer = vec![0; 1 << 20];
    loop {
        poll.poll(&mut events, None)?;
        let mut batch = Vec::new();
        let mut responses = Vec::new();
        for event in &events {
            let token = event.token().0;
            if token == 0 {
                while let Ok((mut stream, _)) = listener.accept() {
                    latest += 1;
                    stream.set_nodelay(true)?;
                    poll.registry().register(&mut stream, Token(latest), Interest::READABLE)?;
                    clients.insert(latest, Client { stream, rest: 0 });
                }
                continue;
            }
            let Some(client) = clients.get_mut(&token) else { continue };
            let before = batch.len();
            let is_open = read_all(&mut client.stream, &mut buffer, &mut batch);
            let arrived = client.rest + batch.len() - before;
            client.rest = arrived % VALUE.len();
            responses.push((token, arrived / VALUE.len()));
            if !is_open {
                clients.remove(&token);
            }
        }
        if batch.is_empty() {
            continue;
        }
        followers.send(&batch)?;
        disk.append(&batch)?;
        followers.wait_for_one()?;
        for (token, count) in responses {
            if let Some(client) = clients.get_mut(&token) {
                let _ = client.stream.write(&vec![1; count]);
            }
        }
    }
}

/// Adds all bytes that have arrived to the batch. Returns whether the connection is still open.
fn read_all(stream: &mut TcpStream, buffer: &mut [u8], batch: &mut Vec<u8>) -> bool {
    loop {
        match stream.read(buffer) {
            Ok(0) => return false,
            Ok(length) => batch.extend(&buffer[..length]),
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
}

struct Followers {
    poll: Poll,
    streams: Vec<TcpStream>,
    /// How many batches each follower has persisted.
    persisted: [usize; 2],
    /// How many batches were sent.
    sent: usize,
}

impl Followers {
    fn connect() -> Result<Followers> {
        let poll = Poll::new()?;
        let mut streams = Vec::new();
        for (number, address) in FOLLOWERS.iter().enumerate() {
            let stream = retry(|| Ok(std::net::TcpStream::connect(address)?))?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(number), Interest::READABLE)?;
            streams.push(stream);
        }
        Ok(Followers { poll, streams, persisted: [0; 2], sent: 0 })
    }

    fn send(&mut self, batch: &[u8]) -> Result<()> {
        let mut frame = (batch.len() as u32).to_le_bytes().to_vec();
        frame.extend(batch);
        for stream in &mut self.streams {
            let mut rest = &frame[..];
            while !rest.is_empty() {
                match stream.write(rest) {
                    Ok(length) => rest = &rest[length..],
                    // The follower reads as fast as it can.
                    Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        self.sent += 1;
        Ok(())
    }

    fn wait_for_one(&mut self) -> Result<()> {
        let mut events = Events::with_capacity(2);
        loop {
            for (stream, persisted) in self.streams.iter_mut().zip(&mut self.persisted) {
                let mut responses = [0; 64];
                while let Ok(count) = stream.read(&mut responses)
                    && count > 0
                {
                    *persisted += count;
                }
            }
            if self.persisted.contains(&self.sent) {
                return Ok(());
            }
            self.poll.poll(&mut events, None)?;
        }
    }
}
