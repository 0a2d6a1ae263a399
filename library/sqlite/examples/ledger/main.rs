//! A ledger in a replicated SQLite database. Each node takes one request per line of its input.
//!
//! Start three nodes, each in a terminal of its own, with the ports 7001, 7002 and 7003:
//!
//! ```text
//! $ export RAFT_SEEDS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
//! $ cargo run -p little_raft_sqlite --example ledger -- run --bootstrap --data data/1 --address 127.0.0.1:7001
//! open ada 1000
//! open bob 0
//! transfer ada bob 250
//! show ada
//! ```

#![allow(unreachable_pub)] // Only public methods are replicated.

mod ledger;

use ledger::{Ledger, LedgerClient};
use little_raft_methods::{StoreResult, cli};
use std::{env, io, process::ExitCode};

fn main() -> ExitCode {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    cli::main::<Ledger>(env::args(), |node| {
        for request in io::stdin().lines() {
            if let Err(error) = answer(&node.client(), &request?) {
                println!("error: {error}");
            }
        }
        Ok(())
    })
}

fn answer(ledger: &LedgerClient, request: &str) -> StoreResult<()> {
    match Vec::from_iter(request.split_whitespace())[..] {
        ["open", name, cents] => {
            println!("{:?}", ledger.open_account(name, cents.parse()?).wait()?);
        }
        ["transfer", source, target, cents] => {
            println!("{:?}", ledger.transfer(source, target, cents.parse()?).wait()?);
        }
        ["show", name] => {
            for (time, target, cents) in ledger.payments(name).wait()?? {
                println!("{time}  {cents} cents to {target}");
            }
            let balance = ledger.balance(name).wait()??.ok_or("there is no such account")?;
            println!("{name} has {balance} cents");
        }
        _ => return Err("try `open NAME CENTS`, `transfer FROM TO CENTS` or `show NAME`".into()),
    }
    Ok(())
}
