//! Guests who agree on where to eat. Each suggests a place, they all hear the suggestions in the
//! same order, and they all go to the first one.

use clap::Parser;
use little_raft_cluster::{Config, Handle, Host, State};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::error::Error;
use std::io::{self, Write, stdin, stdout};
use std::path::PathBuf;
use std::thread;

/// What the guests have said, in the order in which all of them hear it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    messages: Vec<String>,
}

impl State for Table {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, message: String) {
        self.messages.push(message);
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
    /// Begin a new dinner. Only one guest needs this, and only at its first start
    #[arg(long, requires = "listen")]
    bootstrap: bool,
}

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init();
    let arguments = Arguments::parse();
    if let (Some(own), Some(directory)) = (&arguments.listen, &arguments.directory) {
        let host = Host::open(directory, "dinner", own)?;
        let addresses = arguments.peers.iter().map(String::as_str).chain([host.address()]);
        return Ok(talk(own, seat(&host, addresses, arguments.bootstrap)?)?);
    }
    agree(arguments.guests, &arguments.options)
}

/// Starts a guest's replica. A dinner has no operator, so a guest who has lost its directory asks
/// the others for its old place.
fn seat<'a>(
    host: &Host, addresses: impl Iterator<Item = &'a str>, bootstraps: bool,
) -> io::Result<Handle<Table>> {
    let config = Config::new(addresses).consenting().replacing();
    let config = if bootstraps { config.bootstrapping() } else { config };
    host.start("table", config, Table::default())
}

/// Seats all guests in this process. Each suggests a place, and hears everybody's suggestions.
fn agree(count: u8, options: &[String]) -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let mut hosts = Vec::new();
    for number in 1..=count {
        hosts.push(Host::open(directory.path().join(number.to_string()), "dinner", "127.0.0.1:0")?);
    }
    let mut guests = Vec::new();
    for host in &hosts {
        guests.push(seat(host, hosts.iter().map(Host::address), true)?);
    }
    let mut calls = Vec::new();
    for (number, (guest, place)) in (1..).zip(guests.iter().zip(options.iter().cycle())) {
        writeln!(stdout(), "guest {number} would like {place}")?;
        calls.push(guest.submit(place.clone()));
    }
    for call in calls {
        call.wait()?;
    }
    for (number, guest) in (1..).zip(&guests) {
        let places = guest.read(|table| table.messages.clone()).wait()?;
        writeln!(
            stdout(),
            "guest {number} hears {}, and goes for {}",
            places.join(", "),
            places[0]
        )?;
    }
    Ok(())
}

/// Broadcasts each line that the user types, and prints what everybody says.
fn talk(own: &str, guest: Handle<Table>) -> io::Result<()> {
    writeln!(stdout(), "seated at {own}; Ctrl-C to leave")?;
    // A clean stop saves the state, so that the next build has no commands to apply again.
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let stopper = guest.clone();
    thread::spawn(move || signals.forever().next().map(|_| stopper.stop()));
    let speaker = guest.clone();
    let name = own.to_string();
    thread::spawn(move || {
        for line in stdin().lines().map_while(Result::ok) {
            say(&speaker, &format!("{name}: {line}"));
        }
    });
    let mut subscription = guest.subscribe();
    let mut heard = 0;
    while subscription.changed().wait().is_ok() {
        // Right after a start, there is nothing to read until we have caught up.
        for message in
            guest.read_stale(|table| table.messages[heard..].to_vec()).unwrap_or_default()
        {
            heard += 1;
            writeln!(stdout(), "{heard}. {message}")?;
        }
    }
    guest.wait_until_stopped()
}

/// Says something at most once, waiting for a quorum of the guests if necessary.
fn say(guest: &Handle<Table>, message: &str) {
    while let Err(error) = guest.submit(message.into()).wait() {
        if error != little_raft_cluster::Error::Timeout {
            return eprintln!("{message:?} may not have been heard: {error}");
        }
    }
}
