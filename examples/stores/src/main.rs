//! Replicates a database of texts, in LMDB (`lmdb.rs`) or in RocksDB (`rocks.rs`). It takes one
//! request per line of its input:
//!
//! ```text
//! $ stores rocksdb data/1 127.0.0.1:7001 127.0.0.1:7001
//! bootstrap
//! ok
//! append greeting hello
//! ok
//! get greeting
//! ok hello
//! ```
//!
//! Building it needs libclang. Compiling RocksDB takes long, so you may want to link a copy:
//!
//! ```text
//! $ micromamba create -p "$PWD/target/rocksdb" -c conda-forge rocksdb=11.8.1
//! $ export ROCKSDB_LIB_DIR=$PWD/target/rocksdb/lib LD_LIBRARY_PATH=$PWD/target/rocksdb/lib
//! ```

mod lmdb;
mod rocks;
#[cfg(test)]
mod tests;
mod texts;

use little_raft_cluster::store::create_dir;
use little_raft_cluster::{Config, Handle, Host, StoreResult};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::thread;
use std::{env, io, path::Path};
use texts::{Command, Texts};

const USAGE: &str = "usage: stores lmdb|rocksdb DIRECTORY ADDRESS SEED...";
/// LMDB's limit. In `apply`, a longer key would be an error, and so stop every replica.
const MAX_KEY_BYTES: usize = 511;

fn main() -> StoreResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments = Vec::from_iter(env::args().skip(1));
    let [kind, dir, address, seeds @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    match kind.as_str() {
        "lmdb" => serve::<lmdb::Lmdb>(Path::new(dir), address, seeds),
        "rocksdb" => serve::<rocks::Rocks>(Path::new(dir), address, seeds),
        _ => Err(USAGE.into()),
    }
}

fn serve<S: Texts>(dir: &Path, address: &str, seeds: &[String]) -> StoreResult<()> {
    create_dir(&dir.join("texts"))?;
    let host = Host::open(dir.join("raft"), "texts", address)?;
    let store = S::open(&dir.join("texts"))?;
    let config = Config::new(seeds).consenting().joining();
    let replica = host.start("texts", config, store)?;
    // A clean stop saves the state, so that the next build has no commands to apply again.
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let stopper = replica.clone();
    thread::spawn(move || signals.forever().next().map(|_| stopper.stop()));
    let server = replica.clone();
    thread::spawn(move || {
        for request in io::stdin().lines().map_while(Result::ok) {
            match answer(&server, &request) {
                Ok(text) => println!("ok {text}"),
                Err(error) => println!("error: {error}"),
            }
        }
        server.stop()
    });
    Ok(replica.wait_until_stopped()?)
}

fn answer(replica: &Handle<impl Texts>, request: &str) -> StoreResult<String> {
    let command = match Vec::from_iter(request.splitn(3, ' '))[..] {
        [_, key, ..] if !(1..=MAX_KEY_BYTES).contains(&key.len()) => {
            return Err(format!("a key must have 1 to {MAX_KEY_BYTES} bytes").into());
        }
        ["append", key, text] => Command::Append { key: key.into(), text: text.into() },
        ["remove", key] => Command::Remove { key: key.into() },
        ["get", key] => {
            let text = replica.read(|store| store.get(key)).wait()??;
            return Ok(String::from_utf8(text.unwrap_or_default())?);
        }
        ["bootstrap"] => return Ok(replica.bootstrap().map(|()| String::new())?),
        _ => return Err("try `bootstrap`, `append KEY TEXT`, `remove KEY` or `get KEY`".into()),
    };
    replica.submit(command).wait()?;
    Ok(String::new())
}
