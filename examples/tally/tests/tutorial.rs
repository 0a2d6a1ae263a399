//! Checks that `docs/traits.md` shows this package, and types along with it.

use test_support::code_blocks;

const TUTORIAL: &str = include_str!("../../../docs/traits.md");

#[test]
fn the_tutorial_shows_all_of_this_program_and_no_other_code() {
    let (lib, addition) = include_str!("../src/lib.rs")
        .split_once("\n// The rest is from `docs/growing.md`.\n\n")
        .unwrap();
    let growing = include_str!("../../../docs/growing.md");
    assert_eq!(code_blocks(growing, "rust").next(), Some(addition));
    let files = [
        lib,
        include_str!("cluster.rs"),
        include_str!("../src/main.rs"),
        include_str!("own_disk.rs"),
        include_str!("restore.rs"),
    ];
    assert_eq!(Vec::from_iter(code_blocks(TUTORIAL, "rust")).join("\n"), files.join("\n"));
}

#[test]
#[cfg(unix)]
fn the_service_survives_a_lost_disk_and_the_death_of_all_processes() {
    let programs = [("target/debug/tally", env!("CARGO_BIN_EXE_tally"))];
    test_support::follow(code_blocks(TUTORIAL, "console"), &programs);
}
