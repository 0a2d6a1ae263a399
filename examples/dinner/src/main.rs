//! Guests who agree on where to eat. Each suggests a place, they all hear the suggestions in the
//! same order, and they all go to the first one.

#![allow(unreachable_pub)] // Only public methods can be called over the network.

use clap::Parser;
use little_raft_node::testing::NodeExt;
use little_raft_node::{CallError, Node, replicated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, Write, stdin, stdout};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::thread;

/// What the guests have said, in the order in which all of them hear it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    messages: Vec<String>,
}

#[replicated]
impl Table {
    pub fn say(&mut self, message: &str) {
        self.messages.push(message.to_string());
    }

    /// Waits until there are more than `heard` messages, and returns the new ones.
    pub fn hear(&self, heard: usize) -> Poll<Vec<String>> {
        match self.messages.get(heard..) {
            Some(new) if !new.is_empty() => Poll::Ready(new.to_vec()),
            _ => Poll::Pending,
        }
    }
}

/// Guests who agree on where to eat. With --listen, this process is a single guest who broadcasts
/// each line that you type.
#[derive(Parser)]
struct Arguments {
    /// How many guests to seat in this process
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    guests: u8,
    /// The places that they suggest, in turn
    #[arg(long, value_delimiter = ',', default_value = "noodles,pizza,curry")]
    options: Vec<String>,
    /// Seat only one guest, at this address
    #[arg(long, value_name = "ADDRESS", requires_all = ["peers", "directory"])]
    listen: Option<String>,
    /// The addresses of the other guests
    #[arg(long, value_name = "ADDRESS,ADDRESS", value_delimiter = ',', requires = "listen")]
    peers: Vec<String>,
    /// This guest's data directory
    #[arg(long, requires = "listen")]
    directory: Option<PathBuf>,
}

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init();
    let arguments = Arguments::parse();
    if let (Some(own), Some(directory)) = (&arguments.listen, &arguments.directory) {
        let mut addresses = BTreeSet::from_iter(arguments.peers);
        addresses.insert(own.clone());
        return Ok(talk(own, seat(own, &addresses, directory)?)?);
    }
    agree(arguments.guests, &arguments.options)
}

/// Starts a guest's node. Its id is the position of its address in the sorted list of addresses.
fn seat(own: &str, addresses: &BTreeSet<String>, directory: &Path) -> io::Result<Node<Table>> {
    let id = 1 + addresses.iter().take_while(|address| *address != own).count() as u64;
    Ok(Node::open(directory).member(id, (1..).zip(addresses)).bootstrap().start()?)
}

/// Seats all guests in this process. Each suggests a place, and hears everybody's suggestions.
fn agree(count: u8, options: &[String]) -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let addresses = free_addresses(count)?;
    let mut guests = Vec::new();
    for address in &addresses {
        let own_directory = directory.path().join(guests.len().to_string());
        guests.push(seat(address, &addresses, &own_directory)?);
    }
    let mut calls = Vec::new();
    for (number, (guest, place)) in (1..).zip(guests.iter().zip(options.iter().cycle())) {
        writeln!(stdout(), "guest {number} would like {place}")?;
        calls.push(guest.client().say(place));
    }
    for call in calls {
        call.wait()?;
    }
    for (number, guest) in (1..).zip(&guests) {
        let places = guest.client().hear(0).wait()?;
        writeln!(
            stdout(),
            "guest {number} hears {}, and goes for {}",
            places.join(", "),
            places[0]
        )?;
    }
    for guest in guests {
        guest.halt()?;
    }
    Ok(())
}

/// Asks the system for unused ports. We hold on to each until we have them all, so that they differ.
fn free_addresses(count: u8) -> io::Result<BTreeSet<String>> {
    let listeners: io::Result<Vec<_>> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}

/// Broadcasts each line that the user types, and prints what everybody says.
fn talk(own: &str, guest: Node<Table>) -> io::Result<()> {
    writeln!(stdout(), "seated at {own}; Ctrl-C to leave")?;
    let client = guest.client();
    let name = own.to_string();
    thread::spawn(move || {
        for line in stdin().lines().map_while(Result::ok) {
            say(&client, &format!("{name}: {line}"));
        }
    });
    let client = guest.client();
    let mut heard = 0;
    while guest.is_running() {
        // The wait times out after ten seconds of silence, and then we just ask again.
        for message in client.hear(heard).wait().unwrap_or_default() {
            heard += 1;
            writeln!(stdout(), "{heard}. {message}")?;
        }
    }
    // The node has stopped by itself, and `stop` returns the reason.
    Ok(guest.stop()?)
}

/// Says something exactly once, waiting for a quorum of the guests if necessary.
fn say(client: &TableClient, message: &str) {
    let mut call = client.say(message);
    loop {
        match call.wait() {
            Ok(()) => return,
            // Waiting for the same call again cannot make it happen twice.
            Err(CallError::Unknown) => {}
            Err(CallError::NotDone(_)) => call = client.say(message),
            Err(error) => return eprintln!("{message:?} may not have been heard: {error}"),
        }
    }
}
