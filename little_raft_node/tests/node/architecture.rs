//! The layers of `docs/node.md`: which module may import which, and that logic does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// From the top. A module may import from its own layer and from those below.
const LAYERS: &[&[&str]] = &[
    &["lib", "simulation"],
    &["cli"],
    &["runtime"],
    &["server"],
    &["fsm"],
    &["client"],
    &["net", "storage"],
    &["session"],
    &["metrics"],
    &["proto", "codec", "budget"],
    &["config", "error", "time", "logging"],
];

const LOGIC: &[&str] = &[
    "server", "fsm", "session", "proto", "codec", "config", "error", "time", "metrics", "budget",
    "logging",
];

/// Logic names none of these paths, and nothing below them.
const IO: &[&str] = &[
    "Instant",
    "SystemTime::now",
    "elapsed",
    "std::fs",
    "std::net",
    "std::thread",
    "mio",
    "rand::random",
    "rand::random_range",
    "rand::rng",
    "crate::client",
    "crate::net",
    "crate::storage",
    "crate::runtime",
];

/// A file, and a path that it may name against the rules.
const EXCEPTIONS: &[(&str, &str)] = &[
    // Outside of a node, `now()` is the clock of the machine.
    ("fsm/context", "SystemTime::now"),
    // Only the type of a thread-local variable.
    ("fsm/context", "std::thread::LocalKey"),
    // A service names the type of its client.
    ("fsm/service", "crate::client::Connect"),
];

/// The paths that each file names, by its path in `src` without the extension.
type Sources = BTreeMap<String, BTreeSet<String>>;

fn sources() -> Sources {
    let mut sources = Sources::new();
    read_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "", &mut sources);
    for (file, path) in EXCEPTIONS {
        assert!(sources.get_mut(*file).unwrap().remove(*path), "{file} does not need {path}");
    }
    sources
}

fn read_dir(dir: &Path, prefix: &str, sources: &mut Sources) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if path.is_dir() {
            read_dir(&path, &format!("{prefix}{name}/"), sources);
        } else if name != "tests" {
            let text = fs::read_to_string(&path).unwrap();
            sources.insert(format!("{prefix}{name}"), paths_in(&text));
        }
    }
}

/// The words and punctuation of a file, without comments, strings and unit tests.
fn tokens(text: &str) -> Vec<&str> {
    let mut rest = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut tokens = Vec::new();
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("'\"'") {
            3
        } else if first == '"' {
            string_length(rest)
        } else if rest.starts_with("::") {
            2
        } else {
            rest.find(|next| !is_in_word(next)).unwrap_or(rest.len()).max(first.len_utf8())
        };
        let (token, after) = rest.split_at(length);
        if !first.is_whitespace() && !token.starts_with("//") && first != '"' {
            tokens.push(token);
        }
        rest = after;
    }
    tokens
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn string_length(text: &str) -> usize {
    let mut end = 1;
    while text.as_bytes()[end] != b'"' {
        end += if text.as_bytes()[end] == b'\\' { 2 } else { 1 };
    }
    end + 1
}

/// All paths in a file. `std::{fs, io::Read}` is `std::fs` and `std::io::Read`.
fn paths_in(text: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    // For each open brace, what the paths within it begin with.
    let mut prefixes = Vec::new();
    let mut path = String::new();
    for token in tokens(text) {
        let is_word = token.starts_with(is_in_word);
        if token == "::" || (is_word && path.ends_with("::")) {
            path.push_str(token);
            continue;
        }
        if token == "{" {
            prefixes.push(if path.ends_with("::") { path.clone() } else { String::new() });
        } else if token == "}" {
            prefixes.pop();
        }
        if !path.is_empty() && (token != "{" || !path.ends_with("::")) {
            paths.insert(path.trim_end_matches("::").to_string());
        }
        path.clear();
        if is_word {
            path.extend(prefixes.last().cloned());
            path.push_str(token);
        }
    }
    paths
}

fn module_of(file: &str) -> &str {
    file.split('/').next().unwrap()
}

fn layer_of(module: &str) -> usize {
    let layer = LAYERS.iter().position(|layer| layer.contains(&module));
    layer.unwrap_or_else(|| panic!("add `{module}` to LAYERS and to docs/node.md"))
}

/// The files from which a file imports.
fn imports(file: &str, sources: &Sources) -> BTreeSet<String> {
    let mut imports = BTreeSet::new();
    let dir = module_of(file);
    for path in &sources[file] {
        let segments: Vec<&str> = path.split("::").collect();
        let (module, item) = match segments[..] {
            ["crate", module] => (module, ""),
            ["crate", module, item, ..] => (module, item),
            ["super", item, ..] if file.contains('/') && !file.ends_with("/mod") => (dir, item),
            ["super", module, ..] => (module, ""),
            [item, _, ..] if file.ends_with("/mod") => (dir, item),
            _ => continue,
        };
        let candidates = [format!("{module}/{item}"), format!("{module}/mod"), module.into()];
        let found = candidates.into_iter().find(|candidate| sources.contains_key(candidate));
        imports.insert(found.unwrap_or_else(|| "lib".into()));
    }
    imports.remove(file);
    imports
}

#[test]
fn no_module_imports_from_a_layer_above_it() {
    let sources = sources();
    for file in sources.keys() {
        for import in imports(file, &sources) {
            let is_above = layer_of(module_of(&import)) < layer_of(module_of(file));
            assert!(!is_above, "{file} imports {import}, which is in a layer above it");
        }
    }
}

#[test]
fn no_files_import_each_other_in_a_cycle() {
    let sources = sources();
    for file in sources.keys() {
        let mut seen = BTreeSet::new();
        let mut chains = vec![vec![file.clone()]];
        while let Some(chain) = chains.pop() {
            for import in imports(chain.last().unwrap(), &sources) {
                assert!(import != *file, "a cycle of imports: {chain:?}");
                if seen.insert(import.clone()) {
                    chains.push([&chain[..], &[import]].concat());
                }
            }
        }
    }
}

/// The entry of [`IO`] that a path names.
fn io_in(path: &str) -> Option<&'static str> {
    IO.iter().copied().find(|io| format!("::{path}::").contains(&format!("::{io}::")))
}

#[test]
fn logic_does_no_io() {
    for (file, paths) in sources().iter().filter(|(file, _)| LOGIC.contains(&module_of(file))) {
        for path in paths {
            assert_eq!(io_in(path), None, "{file} names {path}: leave that to the runtime");
        }
    }
}

#[test]
fn the_scan_sees_through_groups_and_skips_what_is_no_code() {
    let text = r#"
use std::{fs, time::{Duration, Instant}}; // std::net
fn wait() { log("\" mio"); began.elapsed(); rand::random::<u8>(); rand::rngs::Small; }
#[cfg(test)]
mod tests { use std::thread; }"#;
    let found: Vec<_> = paths_in(text).iter().filter_map(|path| io_in(path)).collect();
    assert_eq!(found, ["elapsed", "rand::random", "std::fs", "Instant"]);
}
