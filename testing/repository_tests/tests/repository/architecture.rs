//! Which module may import which: no package has a cycle, and the node has the layers of its
//! `docs/architecture.md`.
//!
//! The most important boundary, the one between the logic and all that does I/O, runs between two
//! packages, and the compiler enforces it. These tests cover the layers within each package.

use crate::imports::{Imports, cycles, imports, module_path};
use crate::{files, root};
use std::path::Path;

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

#[test]
fn no_modules_of_kv_import_each_other_in_a_cycle() {
    let mut modules = Imports::new();
    for (file, imports) in imports("kv") {
        let own = module_of(&file);
        let others = imports.iter().map(|import| module_of(import)).filter(|it| *it != own);
        modules.entry(own.into()).or_default().extend(others.map(String::from));
    }
    let cycles = cycles(&modules);
    assert!(cycles.is_empty(), "{cycles:#?}");
}

/// A file is a part of the modules that contain it, so it may use what their `mod.rs` or `lib.rs`
/// itself defines, typically a struct to which it adds methods. All other imports count, including
/// those of a parent from its children. In the layered `PACKAGES`, both directions count.
#[test]
fn no_files_import_each_other_in_a_cycle() {
    let mut found = Vec::new();
    for manifest in files(&root(), "Cargo.toml") {
        if !manifest.with_file_name("src").is_dir() {
            continue;
        }
        let package = manifest.parent().unwrap().strip_prefix(root()).unwrap().to_str().unwrap();
        let mut imports = imports(package);
        if !PACKAGES.iter().any(|(layered, _)| Path::new(layered) == Path::new(package)) {
            for (file, imports) in &mut imports {
                imports.retain(|import| !module_path(file).starts_with(&module_path(import)));
            }
        }
        found.extend(cycles(&imports).iter().map(|cycle| format!("{package}: {cycle}")));
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// A call that bypasses `little_raft_system` would make a seed unrepeatable, or hang the simulator.
#[test]
fn the_library_only_reaches_the_operating_system_through_one_package() {
    const FORBIDDEN: [&str; 15] = [
        "Instant::now",
        "SystemTime",
        ".elapsed()",
        "rand::",
        "std::thread",
        "fs::",
        ".exists()",
        "TcpStream",
        "TcpListener",
        "OnceLock",
        ".recv()",
        ".recv_timeout(",
        "Barrier",
        "std::sync::Mutex",
        "std::sync::Condvar",
    ];
    // The simulator does not run these.
    const EXEMPT: [&str; 6] = [
        "certificates.rs",
        "tls.rs",
        "test_cluster/mod.rs",
        "test_cluster/audit.rs",
        "channels.rs",
        "tests.rs",
    ];
    for dir in ["library/cluster/src", "library/disk/src"] {
        for file in files(&root().join(dir), ".rs") {
            let text = std::fs::read_to_string(&file).unwrap().replace("fs::TryLockError", "");
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code = String::from_iter(code.lines().filter(|it| !it.trim().starts_with("//")));
            let found = FORBIDDEN.iter().find(|call| code.contains(**call));
            let is_exempt = EXEMPT.iter().any(|name| file.ends_with(name));
            assert!(is_exempt || found.is_none(), "{} uses {found:?}", file.display());
        }
    }
}
