//! A ledger in a replicated SQLite database, with its servers and its client.
//!
//! Start three nodes, each in a terminal of its own, with the IDs 1, 2 and 3. Then use them:
//!
//! ```text
//! export RAFT_NODES=1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
//! cargo run -p ledger -- --id 1 --data data/1 --bootstrap
//!
//! cargo run -p ledger -- open ada 1000
//! cargo run -p ledger -- open bob 0
//! cargo run -p ledger -- transfer ada bob 250
//! cargo run -p ledger -- show ada
//! ```

#![allow(unreachable_pub)] // Only public methods can be called over the network.

mod ledger;

use ledger::{Ledger, LedgerClient};
use std::{env, error::Error};

fn main() -> Result<(), Box<dyn Error>> {
    let ledger = LedgerClient::connect(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]);
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["open", name, cents] => {
            println!("{:?}", ledger.open_account(name, cents.parse()?).wait()?)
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
        _ => little_raft_node::cli::serve::<Ledger>()?,
    }
    Ok(())
}
