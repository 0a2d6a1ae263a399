//! `docs/guide.md` shows the code of this package. Its commands print what it says, and so do those
//! of `docs/runbook.md` and `docs/upgrades.md`.

use test_support::{code_blocks, follow};

const GUIDE: &str = include_str!("../../../docs/guide.md");
const RUNBOOK: &str = include_str!("../../../docs/runbook.md");
const UPGRADES: &str = include_str!("../../../docs/upgrades.md");
const SIZING: &str = include_str!("../../../docs/sizing.md");

#[test]
fn the_guide_has_the_whole_program_and_no_other_code() {
    let program = [
        include_str!("../src/show.rs"),
        include_str!("../src/web.rs"),
        include_str!("../src/main.rs"),
    ]
    .concat();
    let words = |code: &str| Vec::from_iter(code.split_whitespace()).join(" ");
    let mut rest = words(&program);
    for block in code_blocks(&[GUIDE, UPGRADES, SIZING].concat(), "rust").map(words) {
        assert!(
            rest.contains(&block) || words(include_str!("../src/tests.rs")).contains(&block),
            "{block}"
        );
        rest = rest.replace(&block, "");
    }
    assert_eq!(rest.trim(), "");
}

const PROGRAMS: &[(&str, &str)] = &[("target/debug/box_office", env!("CARGO_BIN_EXE_box_office"))];

#[test]
#[cfg(unix)]
fn the_commands_print_what_the_guide_says() {
    follow(code_blocks(GUIDE, "console"), PROGRAMS);
}

#[test]
#[cfg(unix)]
fn the_procedures_of_the_runbook_work() {
    follow(code_blocks(RUNBOOK, "console"), PROGRAMS);
}

#[test]
#[cfg(unix)]
fn the_steps_of_an_upgrade_and_a_rollback_work() {
    follow(code_blocks(UPGRADES, "console"), PROGRAMS);
}
