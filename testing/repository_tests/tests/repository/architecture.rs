//! The layers of the node's `docs/architecture.md`: which module may import which.
//!
//! The most important boundary, the one between the logic and all that does I/O, runs between two
//! packages, and the compiler enforces it. These tests cover the layers within each package.

use crate::{files, root};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// The layers of each package, from the top. A module may import from its own layer and from those
/// below.
const PACKAGES: [(&str, &[&[&str]]); 2] = [
    ("node", &[&["lib", "cli", "testing"], &["runtime"], &["client"], &["net", "storage"]]),
    (
        "node/logic",
        &[
            &["lib", "simulation"],
            &["server"],
            &["fsm"],
            &["session"],
            &["known_cluster"],
            &["metrics", "meter"],
            &["proto", "codec", "budget"],
            &["config", "error", "time", "logging"],
        ],
    ),
];

/// The layers of `server`, from the top. All its other files are the wiring, which is above these.
const SERVER: [&str; 5] = ["health", "members", "calls", "log", "io"];

/// For each file of a package, the files that it imports from. A file is named by its path in
/// `src`, without the extension.
fn imports(package: &str) -> BTreeMap<String, BTreeSet<String>> {
    let src = root().join(package).join("src");
    let mut sources = BTreeMap::new();
    for path in files(&src, ".rs") {
        let name = path.strip_prefix(&src).unwrap().with_extension("");
        let name = name.to_str().unwrap().replace('\\', "/");
        sources.insert(name, fs::read_to_string(path).unwrap());
    }
    let names = sources.keys().cloned().collect();
    sources.iter().map(|(file, text)| (file.clone(), imports_of(file, text, &names))).collect()
}

fn imports_of(file: &str, text: &str, all_files: &BTreeSet<String>) -> BTreeSet<String> {
    let without_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code = without_tests.lines().filter(|line| !line.trim_start().starts_with("//"));
    let is_separator = |letter: char| !letter.is_alphanumeric() && !"_:".contains(letter);
    let own: Vec<&str> = file.trim_end_matches("/mod").split('/').collect();
    let mut imports = BTreeSet::new();
    for path in code.flat_map(|line| line.split(is_separator)) {
        let segments: Vec<&str> = path.split("::").collect();
        let absolute = match segments[..] {
            ["crate", _, ..] => segments[1..].to_vec(),
            ["super", _, ..] => [&own[..own.len() - 1], &segments[1..]].concat(),
            [_, _, ..] if file.ends_with("/mod") => [&own[..], &segments[..]].concat(),
            _ => continue,
        };
        // The longest prefix that names a module is the file in which the item is.
        let modules = (1..=absolute.len()).rev().map(|length| absolute[..length].join("/"));
        let mut candidates = modules.flat_map(|module| [format!("{module}/mod"), module]);
        let found = candidates.find(|candidate| all_files.contains(candidate));
        imports.insert(found.unwrap_or_else(|| "lib".into()));
    }
    imports.remove(file);
    // The methods of `Server` are spread over the files of its components. Such a file continues the
    // definition in `mod.rs`, which is no dependency on another component.
    if text.contains("\nimpl Server {") {
        imports.remove("server/mod");
    }
    imports
}

fn module_of(file: &str) -> &str {
    file.split('/').next().unwrap()
}

#[test]
fn no_module_imports_from_a_layer_above_it() {
    for (package, layers) in PACKAGES {
        let layer_of = |file: &str| {
            let layer = layers.iter().position(|layer| layer.contains(&module_of(file)));
            layer.unwrap_or_else(|| panic!("add `{file}` to PACKAGES and to architecture.md"))
        };
        for (file, imports) in imports(package) {
            for import in imports {
                let is_above = layer_of(&import) < layer_of(&file);
                assert!(!is_above, "{file} imports {import}, which is in a layer above it");
            }
        }
    }
}

#[test]
fn no_part_of_the_server_imports_from_a_layer_above_it() {
    let layer_of = |file: &str| {
        let part = module_of(file.strip_prefix("server/")?);
        Some(SERVER.iter().position(|layer| *layer == part).map_or(0, |position| position + 1))
    };
    for (file, imports) in imports("node/logic") {
        for import in imports {
            let is_above =
                layer_of(&import).zip(layer_of(&file)).is_some_and(|(to, from)| to < from);
            assert!(!is_above, "{file} imports {import}, which is in a layer above it");
        }
    }
}

#[test]
fn the_services_of_kv_know_nothing_of_its_ports() {
    for (file, imports) in imports("kv") {
        let uses_ports = imports.iter().any(|import| module_of(import) == "http");
        assert!(!uses_ports || module_of(&file) == "http", "{file} imports from `http`");
    }
}

fn assert_no_cycle(imports: &BTreeMap<String, BTreeSet<String>>) {
    for file in imports.keys() {
        let mut seen = BTreeSet::new();
        let mut chains = vec![vec![file]];
        while let Some(chain) = chains.pop() {
            for import in &imports[*chain.last().unwrap()] {
                assert!(import != file, "a cycle of imports: {chain:?}");
                if seen.insert(import) {
                    chains.push([&chain[..], &[import]].concat());
                }
            }
        }
    }
}

#[test]
fn no_modules_of_kv_import_each_other_in_a_cycle() {
    let mut modules = BTreeMap::<String, BTreeSet<String>>::new();
    for (file, imports) in imports("kv") {
        let own = module_of(&file);
        let others = imports.iter().map(|import| module_of(import)).filter(|it| *it != own);
        modules.entry(own.into()).or_default().extend(others.map(String::from));
    }
    assert_no_cycle(&modules);
}

#[test]
fn no_files_import_each_other_in_a_cycle() {
    for (package, _) in PACKAGES {
        assert_no_cycle(&imports(package));
    }
}

#[test]
fn the_scan_finds_imports_and_skips_comments_and_tests() {
    let all_files = ["net/mod", "net/tls", "net/tcp", "time", "cli"].map(String::from).into();
    let text = "use super::tls::Tls;\n// crate::cli\nfn f() { crate::time::now(); }\n\
                #[cfg(test)]\nmod tests {\nuse crate::cli; }";
    let expected = ["net/tls", "time"].map(String::from).into();
    assert_eq!(imports_of("net/tcp", text, &all_files), expected);
}

#[test]
fn the_scan_follows_nested_paths() {
    let all_files = ["a/mod", "a/b/mod", "a/b/one", "a/c/mod", "a/c/two"].map(String::from).into();
    let text = "use super::one::One;\nuse crate::a::c::two::{Two, two};";
    let expected = ["a/b/one", "a/c/two"].map(String::from).into();
    assert_eq!(imports_of("a/b/own", text, &all_files), expected);
}
