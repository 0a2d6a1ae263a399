//! `docs/controllers.md` shows the code of this package, and does what it says.

mod methods;
mod simulation;

use test_support::code_blocks;

const PAGE: &str = include_str!("../../../../docs/controllers.md");

#[test]
fn the_page_shows_this_code() {
    let words = |code: &str| Vec::from_iter(code.split_whitespace()).join(" ");
    let sources = [
        include_str!("../../src/lib.rs"),
        include_str!("../../src/main.rs"),
        include_str!("../../src/port.rs"),
        include_str!("simulation.rs"),
    ];
    for block in code_blocks(PAGE, "rust") {
        assert!(words(&sources.concat()).contains(&words(block)), "{block}");
    }
}

#[test]
#[cfg(unix)]
fn the_commands_print_what_the_page_says() {
    let programs = [("target/debug/leases", env!("CARGO_BIN_EXE_leases"))];
    test_support::follow(code_blocks(PAGE, "console"), &programs);
}
