//! Lists the rules of the node for `src/rules.rs`. A rule is a line in `server/` that calls one of the
//! functions which stop a node, refuse a change or give up the leadership. Nobody has to register a new
//! one, so nobody can forget to.

use std::fmt::Write;
use std::path::Path;
use std::{env, fs, io};

const SERVER: &str = "../../node/logic/src/server";
/// Each of these tells `trace_rule` where it was called from.
const FUNCTIONS: [&str; 7] = [
    "Error::new",
    "self.stop_as_stale",
    "blocked",
    "unavailable",
    "refused",
    "failed",
    "transfer_leadership",
];

fn is_rule(line: &str) -> bool {
    let is_part_of_a_name = |it: char| it.is_alphanumeric() || "_.:".contains(it);
    let is_call = |(at, name): (usize, &str)| {
        // A function that is passed as a value cannot tell its caller, and so is never reached.
        !line[..at].ends_with(is_part_of_a_name)
            && !line[..at].ends_with("fn ")
            && (line[at + name.len()..].starts_with('(') || line.contains(&format!("({name})")))
    };
    !line.starts_with("//") && FUNCTIONS.iter().any(|name| line.match_indices(name).any(is_call))
}

fn list_rules(dir: &Path, prefix: &str, list: &mut String) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{prefix}/{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            if entry.file_name() != "tests" {
                list_rules(&entry.path(), &name, list)?;
            }
            continue;
        }
        let source = fs::read_to_string(entry.path())?;
        // A function that passes on where it was called from has no rules of its own.
        let mut is_forwarding = false;
        for (number, line) in (1..).zip(source.lines().take_while(|line| *line != "mod tests {")) {
            is_forwarding = line.trim() == "#[track_caller]" || (is_forwarding && !line.is_empty());
            if is_rule(line.trim()) && !is_forwarding {
                writeln!(list, "{name}:{number} {}", line.trim()).map_err(io::Error::other)?;
            }
        }
    }
    Ok(())
}

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={SERVER}");
    let mut list = String::new();
    list_rules(Path::new(SERVER), "server", &mut list)?;
    let out = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    fs::write(Path::new(&out).join("rules.txt"), list)
}
