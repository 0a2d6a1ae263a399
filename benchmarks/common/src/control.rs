//! Takes requests from `served`, which sends lines to the control address and gets one back for each:
//!
//! * `leader`: the ID of the leader, counting from 1, or 0 if this process knows of none.
//! * `applied`: how many writes this process has applied.
//! * `write CLIENTS IN_FLIGHT MILLISECONDS`: runs the clients, and returns the elapsed time and the
//!   latency of each call, in microseconds. With a fourth number, a client pauses for up to that
//!   many milliseconds before each call.
//!
//! `write` sends a text of 256 bytes. `text BYTES`, `vec BYTES`, `order`, `nested` and `read` can
//! take its place.

use crate::Result;
use crate::clients::Load;
use crate::command::{Command, VALUE_BYTES, text};
use std::hint::black_box;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

/// One process of a system, as its clients see it. A call begins without blocking, so that one
/// thread can have many in flight.
pub trait Service: Sync {
    type Write;
    type Read;

    /// The ID of the leader, if this process knows it.
    fn leader(&self) -> Result<Option<usize>>;

    /// How many writes this process has applied.
    fn applied(&self) -> Result<u64>;

    fn begin_write(&self, command: Command) -> Self::Write;

    /// Waits until a quorum has fsynced the write, and this process has applied it.
    fn finish_write(&self, write: Self::Write) -> Result<()>;

    fn begin_read(&self) -> Self::Read;

    /// Waits until a read is linearizable, and returns the latest text.
    fn finish_read(&self, read: Self::Read) -> Result<String>;

    /// Answers a request that only this system knows.
    fn answer_own(&self, request: &[&str]) -> Result<String> {
        Err(format!("unknown request {request:?}").into())
    }
}

/// Answers requests until the process is killed, with a thread for each connection.
pub fn serve(control_address: &str, service: &impl Service) -> Result<()> {
    let listener = TcpListener::bind(control_address)?;
    thread::scope(|scope| {
        for stream in listener.incoming().flatten() {
            scope.spawn(move || {
                if let Err(error) = respond(&stream, service) {
                    eprintln!("{control_address}: {error}");
                }
            });
        }
    });
    Ok(())
}

fn respond(mut stream: &TcpStream, service: &impl Service) -> Result<()> {
    for line in BufReader::new(stream).lines() {
        let response = answer(&Vec::from_iter(line?.split_whitespace()), service)?;
        // With two writes, Nagle's algorithm would delay the second.
        stream.write_all((response + "\n").as_bytes())?;
    }
    Ok(())
}

fn answer(request: &[&str], service: &impl Service) -> Result<String> {
    let write = |command: Command, load: &[&str]| {
        let begin = || service.begin_write(command.clone());
        Load::parse(load)?.run(begin, |write| service.finish_write(write))
    };
    match request {
        ["leader"] => Ok(service.leader()?.unwrap_or(0).to_string()),
        ["applied"] => Ok(service.applied()?.to_string()),
        ["write", load @ ..] => write(Command::Put(text(VALUE_BYTES)), load),
        ["text", bytes, load @ ..] => write(Command::Put(text(bytes.parse()?)), load),
        ["vec", bytes, load @ ..] => write(Command::bytes(bytes.parse()?), load),
        ["order", load @ ..] => write(Command::order(), load),
        ["nested", load @ ..] => write(Command::nested_order(), load),
        ["read", load @ ..] => {
            let finish = |read| {
                // Otherwise the compiler could skip the copy in some systems, and not in others.
                black_box(service.finish_read(read)?);
                Ok(())
            };
            Load::parse(load)?.run(|| service.begin_read(), finish)
        }
        _ => service.answer_own(request),
    }
}
