//! Takes the program out of the README, as it is, with the README's diff, and with a rule that was
//! changed by mistake.

use std::path::PathBuf;
use std::{env, fs};

const README: &str = include_str!("../../library/sqlite/README.md");

fn between(start: &str, end: &str) -> &'static str {
    let (_, rest) = README.split_once(start).unwrap();
    rest.split(end).next().unwrap()
}

fn main() {
    let first = between("```rust,ignore\n", "```");
    let (removed, added) = between("```diff\n-", "\n```").split_once("\n+").unwrap();
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap());
    fs::write(out.join("1.rs"), first).unwrap();
    fs::write(out.join("2.rs"), first.replace(removed, added)).unwrap();
    fs::write(out.join("bad.rs"), first.replace("VALUES (?, ", "VALUES (upper(?), ")).unwrap();
}
