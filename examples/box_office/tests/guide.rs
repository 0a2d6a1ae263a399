//! `docs/guide.md` shows the code of this package. Its commands print what it says, and so do those
//! of `docs/runbook.md`.

use std::process::Command;
use test_support::free_address;

const GUIDE: &str = include_str!("../../../docs/guide.md");
const RUNBOOK: &str = include_str!("../../../docs/runbook.md");

fn blocks(language: &str) -> impl Iterator<Item = &'static str> {
    // That chapter shows `examples/redb_store`.
    let (before, rest) = GUIDE.split_once("## A store of your own").unwrap();
    let (_, after) = rest.split_once("\n## ").unwrap();
    let blocks = [before, after].into_iter().flat_map(|text| text.split("```").skip(1).step_by(2));
    blocks.filter_map(move |block| block.strip_prefix(language))
}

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
    for block in blocks("rust").map(words) {
        assert!(
            rest.contains(&block) || words(include_str!("../src/tests.rs")).contains(&block),
            "{block}"
        );
        rest = rest.replace(&block, "");
    }
    assert_eq!(rest.trim(), "");
}

/// Unlike somebody who types, a script has to wait until a server listens.
const PREAMBLE: &str = r#"
trap 'kill $(jobs -p)' EXIT
curl() {
    local url=${!#}
    command curl -s --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused "${url%%/*}" &&
        command curl -s --noproxy '*' --max-time 60 "$@"
}
"#;

#[test]
#[cfg(unix)]
fn the_commands_print_what_the_guide_says() {
    follow(blocks("console\n"));
}

#[test]
#[cfg(unix)]
fn the_procedures_of_the_runbook_work() {
    follow(RUNBOOK.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next()));
}

#[cfg(unix)]
fn follow(blocks: impl Iterator<Item = &'static str>) {
    if Command::new("curl").arg("--version").output().is_err() {
        return test_support::skip("curl is missing");
    }
    let mut script = String::from(PREAMBLE);
    let mut expected = String::new();
    for line in blocks.flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => script += &format!("{command}\n"),
            None => expected += &format!("{line}\n"),
        }
    }
    script = script.replace("target/debug/box_office", env!("CARGO_BIN_EXE_box_office"));
    for port in (7001..=7007).chain(8001..=8007) {
        let written = format!("127.0.0.1:{port}");
        let free = free_address();
        script = script.replace(&written, &free);
        expected = expected.replace(&written, &free);
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("bash").args(["-c", &script]).current_dir(&dir).output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        expected,
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
