//! Serves the page, writes it into a directory, or builds its WebAssembly module.

use clap::{Parser, Subcommand};
use lab::{module, page, server};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;

/// Runs a cluster in the browser, with fault injection.
#[derive(Debug, Parser)]
struct Arguments {
    /// The local port to serve the page on.
    #[arg(long, default_value_t = 8017)]
    port: u16,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the page into a directory, so that any web server can serve it.
    Build {
        /// The directory, which is created if necessary.
        dir: PathBuf,
    },
    /// Rebuild the page's WebAssembly module, after a change to the library or the simulation.
    Compile,
}

fn run(arguments: Arguments) -> io::Result<()> {
    match arguments.command {
        None => {
            let port = arguments.port;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
                io::Error::other(format!(
                    "cannot use port {port}: {error}. Choose another one with --port"
                ))
            })?;
            println!("open http://{}", listener.local_addr()?);
            server::serve(&listener)
        }
        Some(Command::Build { dir }) => {
            page::write(&dir)?;
            println!("the page is in {}; a web server has to serve it", dir.display());
            Ok(())
        }
        Some(Command::Compile) => {
            println!("building the module takes a minute or two");
            println!("the module has {} kB", module::build()? / 1000);
            Ok(())
        }
    }
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
