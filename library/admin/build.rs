//! Stops a build for Windows with one error. After a `compile_error!`, rustc would go on and bury
//! it under a dozen others.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!(
            "cargo::error=little_raft_admin and the feature `cli` of little_raft_methods need Unix. \
             On Windows, build and run your program in WSL: https://learn.microsoft.com/windows/wsl"
        );
    }
}
