//! Which module may import which, and what each layer may use of the one below.

use crate::imports::{Imports, cycles, imports, module_path};
use crate::{files, root};

fn module_of(file: &str) -> &str {
    file.split('/').next().unwrap()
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

/// The modules of the library, from the top layer down, as `docs/design.md` shows them.
const LAYERS: [&[&str]; 9] = [
    &["lib"],
    &["testing"],
    &["host", "handle", "endpoint"],
    &["replica"],
    &["calls", "membership", "snapshot", "consistency", "monitor", "backup"],
    &["transport", "storage"],
    &["protocol"],
    &["api"],
    &["util"],
];

#[test]
fn a_module_of_the_library_only_imports_from_lower_layers() {
    let depth = |module| {
        let depth = LAYERS.iter().position(|layer| layer.contains(&module));
        depth.unwrap_or_else(|| panic!("`{module}` is in no layer"))
    };
    let all = imports("library/cluster");
    let mut found = Vec::new();
    for (file, imports) in &all {
        let own = module_of(file);
        for import in imports.iter().filter(|import| module_of(import) != own) {
            let returns_a_handle = matches!(own, "host" | "endpoint") && import == "handle";
            if depth(module_of(import)) <= depth(own) && !returns_a_handle {
                found.push(format!("{file} imports {import}"));
            }
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// A reader should learn when a replica trusts and saves its state without meeting a packet.
#[test]
fn the_local_state_and_its_parts_know_nothing_of_messages() {
    let parts = ["replica/local_state", "replica/apply", "replica/scrubber", "consistency/replica"];
    let forbidden = ["protocol/message", "transport", "replica/message_bus", "replica/leader"];
    let mut all = imports("library/cluster");
    all.retain(|file, _| parts.iter().any(|part| file.starts_with(part)));
    assert!(all.len() > parts.len());
    for (file, imports) in all {
        let found = imports.iter().find(|it| forbidden.iter().any(|name| it.starts_with(name)));
        assert_eq!(found, None, "{file}");
    }
}

/// Code that is generic over the store is compiled again for each store of each program.
#[test]
fn only_the_public_api_knows_the_type_of_the_store() {
    let src = root().join("library/cluster/src");
    let public = ["api", "backup", "endpoint", "handle", "handle.rs", "host.rs", "testing"]
        .map(|it| src.join(it));
    for file in files(&src, ".rs").iter().filter(|it| !public.iter().any(|dir| it.starts_with(dir)))
    {
        let text = std::fs::read_to_string(file).unwrap();
        let is_generic = ["S: Store", "S: State", "impl Store"].iter().any(|it| text.contains(it));
        assert!(!is_generic, "{} should use `DynStore`", file.display());
    }
}

/// A file is a part of the modules that contain it, so it may use what their `mod.rs` or `lib.rs`
/// itself defines, typically a struct to which it adds methods. All other imports count, including
/// those of a parent from its children.
#[test]
fn no_files_import_each_other_in_a_cycle() {
    let mut found = Vec::new();
    for manifest in files(&root(), "Cargo.toml") {
        if !manifest.with_file_name("src").is_dir() {
            continue;
        }
        let package = manifest.parent().unwrap().strip_prefix(root()).unwrap().to_str().unwrap();
        let mut imports = imports(package);
        for (file, imports) in &mut imports {
            imports.retain(|import| !module_path(file).starts_with(&module_path(import)));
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
    const EXEMPT: [&str; 5] =
        ["certificates.rs", "tls.rs", "transport/memory.rs", "tests.rs", "src/testing"];
    for file in files(&root().join("library/cluster/src"), ".rs") {
        let text = std::fs::read_to_string(&file).unwrap().replace("fs::TryLockError", "");
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let code = String::from_iter(code.lines().filter(|it| !it.trim().starts_with("//")));
        let found = FORBIDDEN.iter().find(|call| code.contains(**call));
        let is_exempt = EXEMPT.iter().any(|name| file.ancestors().any(|it| it.ends_with(name)));
        assert!(is_exempt || found.is_none(), "{} uses {found:?}", file.display());
    }
}
