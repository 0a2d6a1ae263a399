//! The README shows the program and the rule that are in the repository.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The rest of a text, from `beginning` on.
fn text_from<'a>(text: &'a str, beginning: &str) -> &'a str {
    let start = text.find(beginning).unwrap_or_else(|| panic!("there is no {beginning:?}"));
    &text[start..]
}

#[test]
fn the_readme_shows_what_is_in_the_files() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let program = fs::read_to_string(root().join("little_raft_node/examples/queue.rs")).unwrap();
    let program = text_from(&program, "use little_raft_node");
    assert!(readme.contains(program), "copy the example `queue` into README.md");

    let rule = text_from(&readme, "This is one of its rules:");
    let rule = rule.split("```").nth(1).unwrap().trim_start_matches("rust\n");
    let mut is_in_source = false;
    for file in fs::read_dir(root().join("little_raft/src")).unwrap() {
        let source = fs::read_to_string(file.unwrap().path()).unwrap();
        let lines = source.lines().map(|line| line.strip_prefix("    ").unwrap_or(line));
        is_in_source |= lines.collect::<Vec<_>>().join("\n").contains(rule.trim_end());
    }
    assert!(is_in_source, "README.md shows a rule that is not in little_raft/src:\n{rule}");
}
