//! Clients of the baseline: they send [`VALUE`], and get a byte for each. All clients share one
//! thread, so that they take little time from the servers.

use crate::load::{Load, Result, Run, VALUE};
use mio::{Events, Interest, Poll, Token, net::TcpStream};
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

struct Client {
    stream: TcpStream,
    output: Vec<u8>,
    /// When each of the calls in flight started.
    calls: VecDeque<Instant>,
}

/// Connects the clients, and keeps them busy.
pub fn run(load: &Load, address: &str) -> Result<Run> {
    let mut poll = Poll::new()?;
    let mut clients = Vec::new();
    for number in 0..load.clients {
        let stream = std::net::TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let mut stream = TcpStream::from_std(stream);
        let interest = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut stream, Token(number), interest)?;
        clients.push(Client { stream, output: Vec::new(), calls: VecDeque::new() });
    }
    let mut latencies = Vec::new();
    let mut events = Events::with_capacity(1024);
    let end = Instant::now() + load.duration;
    while Instant::now() < end {
        poll.poll(&mut events, Some(Duration::from_millis(100)))?;
        for event in &events {
            let client = &mut clients[event.token().0];
            client.receive(&mut latencies)?;
            while client.calls.len() < load.in_flight {
                client.output.extend(VALUE);
                client.calls.push_back(Instant::now());
            }
            client.send()?;
        }
    }
    Run::new(load.duration, latencies)
}

impl Client {
    fn receive(&mut self, latencies: &mut Vec<Duration>) -> Result<()> {
        let mut buffer = [0; 4096];
        loop {
            let responses = match self.stream.read(&mut buffer) {
                Ok(0) => return Err("the server has closed the connection".into()),
                Ok(responses) => responses,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            latencies.extend(self.calls.drain(..responses).map(|started| started.elapsed()));
        }
    }

    fn send(&mut self) -> Result<()> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(length) => {
                    self.output.drain(..length);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
