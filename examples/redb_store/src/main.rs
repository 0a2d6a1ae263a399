//! Replicates a redb database of texts. It takes one request per line of its input:
//!
//! ```text
//! $ redb_store data/1 127.0.0.1:7001 127.0.0.1:7001
//! bootstrap
//! ok
//! append greeting hello
//! ok
//! get greeting
//! ok hello
//! ```

mod db;
#[cfg(test)]
mod tests;
mod texts;

use db::Db;
use little_raft_cluster::{Config, Error, Handle, Host, StoreResult};
use redb::ReadableDatabase;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::{env, fs, io, path::Path, thread};
use texts::Command;

fn main() -> StoreResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments = Vec::from_iter(env::args().skip(1));
    let [dir, address, seeds @ ..] = &arguments[..] else {
        return Err("usage: redb_store DIRECTORY ADDRESS SEED...".into());
    };
    let dir = Path::new(dir);
    fs::create_dir_all(dir)?;
    let host = Host::open(dir.join("raft"), "texts", address)?;
    let db = Db::open(&dir.join("texts.redb"))?;
    let replica = host.start("texts", Config::new(seeds).consenting().joining(), db)?;
    // A clean stop saves the state, so that the next build has no commands to apply again.
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let stopper = replica.clone();
    thread::spawn(move || signals.forever().next().map(|_| stopper.stop()));
    let announcer = replica.clone();
    thread::spawn(move || announce_when_elected(&announcer));
    let server = replica.clone();
    thread::spawn(move || serve(&server));
    Ok(replica.wait_until_stopped()?)
}

/// Answers requests, and stops the replica at the end of the input.
fn serve(replica: &Handle<Db>) -> io::Result<()> {
    for request in io::stdin().lines().map_while(Result::ok) {
        match answer(replica, &request) {
            Ok(text) => println!("ok {text}"),
            Err(error) => println!("error: {error}"),
        }
    }
    replica.stop().map(drop)
}

fn answer(replica: &Handle<Db>, request: &str) -> StoreResult<String> {
    let command = match Vec::from_iter(request.splitn(3, ' '))[..] {
        ["append", key, text] => Command::Append { key: key.into(), text: text.into() },
        ["remove", key] => Command::Remove { key: key.into() },
        ["get", key] => {
            let view = replica.read(|db| db.database.begin_read()).wait()??;
            return Ok(texts::get(&view, key)?.unwrap_or_default());
        }
        ["bootstrap"] => return Ok(replica.bootstrap().map(|()| String::new())?),
        _ => return Err("try `bootstrap`, `append KEY TEXT`, `remove KEY` or `get KEY`".into()),
    };
    replica.submit(command).wait()?;
    Ok(String::new())
}

fn announce_when_elected(replica: &Handle<Db>) -> Result<(), Error> {
    let mut subscription = replica.subscribe();
    let mut done_in = None;
    loop {
        let update = subscription.changed().wait()?;
        if update.leader == Some(replica.id()) && done_in != Some(update.term) {
            let command =
                Command::Announce { term: update.term, address: replica.address().into() };
            done_in = replica.submit(command).wait().is_ok().then_some(update.term);
        }
    }
}
