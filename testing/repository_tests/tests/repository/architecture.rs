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
