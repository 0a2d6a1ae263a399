//! Talks to a server whose clients run in its own process. A request is one line, and so is the
//! response.

use crate::load::{Result, Run};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Connection {
    address: String,
    stream: BufReader<TcpStream>,
}

impl Connection {
    pub fn open(address: &str) -> Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Connection { address: address.into(), stream: BufReader::new(stream) })
    }

    pub fn request(&mut self, request: &str) -> Result<String> {
        self.stream.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let mut response = String::new();
        if self.stream.read_line(&mut response)? == 0 {
            return Err(format!("{} has not responded to `{request}`", self.address).into());
        }
        Ok(response)
    }
}

/// Sends one request on a new connection.
pub fn request(address: &str, request: &str) -> Result<String> {
    Connection::open(address)?.request(request)
}

/// Asks each server who the leader is, and returns its index if they all agree.
pub fn leader(addresses: &[String]) -> Result<usize> {
    let mut ids = Vec::new();
    for address in addresses {
        ids.push(request(address, "leader")?.trim().parse::<usize>()?);
    }
    ids.dedup();
    match ids[..] {
        [id] if id > 0 => Ok(id - 1),
        _ => Err("there is no leader".into()),
    }
}

/// Parses the elapsed time and then the latencies, in microseconds.
pub fn parse_run(line: &str) -> Result<Run> {
    let mut durations = Vec::new();
    for word in line.split_whitespace() {
        durations.push(Duration::from_micros(word.parse()?));
    }
    let (elapsed, latencies) = durations.split_first().ok_or("the clients have failed")?;
    Run::new(*elapsed, latencies.to_vec())
}
