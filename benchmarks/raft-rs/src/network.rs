//! Carries messages over TCP, with one connection in each direction between two replicas.
//!
//! A frame has the length and the CRC-32 of its message, in four bytes each, and then the message
//! in protobuf. Little Raft checksums its packets too.

use common::{Arguments, MEMBERS, Result};
use crossbeam_channel::Sender;
use protobuf::Message as _;
use raft::eraftpb::Message;
use std::io::{self, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

const HEADER_BYTES: usize = 8;
/// A batch of small writes fits into this, and so takes one system call to read.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// Starts a thread for each peer that connects, which passes its messages on to `inputs`.
pub fn listen<I: From<Message> + Send + 'static>(address: &str, inputs: Sender<I>) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let inputs = inputs.clone();
            thread::spawn(move || {
                let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
                while let Ok(message) = read_message(&mut stream) {
                    let _ = inputs.send(message.into());
                }
            });
        }
    });
    Ok(())
}

fn read_message(stream: &mut impl Read) -> Result<Message> {
    let length = read_number(stream)?;
    let checksum = read_number(stream)?;
    let mut body = vec![0; length as usize];
    stream.read_exact(&mut body)?;
    if crc32fast::hash(&body) != checksum {
        return Err("a message is damaged".into());
    }
    // The entries refer to `body`, instead of copying their data out of it.
    Ok(Message::parse_from_carllerche_bytes(&body.into())?)
}

fn read_number(stream: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    stream.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

/// The outgoing connections.
pub struct Peers {
    links: [Link; 3],
    frame: Vec<u8>,
}

impl Peers {
    pub fn new(arguments: &Arguments) -> Peers {
        let link = |id| Link { address: arguments.address_of(id).into(), stream: None };
        Peers { links: MEMBERS.map(link), frame: Vec::new() }
    }

    pub fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        for message in messages {
            self.frame.resize(HEADER_BYTES, 0);
            message.write_to_vec(&mut self.frame)?;
            let (header, body) = self.frame.split_at_mut(HEADER_BYTES);
            header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
            header[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
            // The peer may not be listening yet. Raft copes with lost messages.
            let _ = self.links[message.to as usize - 1].send(&self.frame);
        }
        Ok(())
    }
}

struct Link {
    address: String,
    stream: Option<TcpStream>,
}

impl Link {
    /// After an error, the next call connects again.
    fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let stream = TcpStream::connect(&self.address)?;
                stream.set_nodelay(true)?;
                stream
            }
        };
        stream.write_all(frame)?;
        self.stream = Some(stream);
        Ok(())
    }
}
