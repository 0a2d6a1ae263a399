//! The documents agree with the repository: their examples, links, options and names of tests.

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

/// All files with this extension, except what is built or hidden.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&entry.path(), extension));
        } else if name.ends_with(extension) {
            found.push(entry.path());
        }
    }
    found
}

fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let mut title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        title == anchor
    })
}

#[test]
fn links_lead_somewhere() {
    let mut broken = Vec::new();
    for page in files(&root(), ".md") {
        let text = fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn each_guarantee_names_a_test_or_an_invariant_that_exists() {
    let sources = [root().join("little_raft_node/tests"), root().join("little_raft_sim")];
    let sources = sources.iter().flat_map(|dir| files(dir, ".rs"));
    let code: String = sources.map(|file| fs::read_to_string(file).unwrap()).collect();
    let page = include_str!("../../docs/guarantees.md");
    let tables = page.split("\n\n").filter(|table| table.contains("| Checked by |"));
    let rows: Vec<&str> = tables.flat_map(|table| table.lines().skip(2)).collect();
    assert!(rows.len() > 20);
    for row in rows {
        for name in row.rsplit('|').nth(1).unwrap().trim().split(", ") {
            let definition = match name.strip_prefix('`') {
                Some(test) => format!("fn {}()", test.trim_end_matches('`')),
                None => name.to_string(),
            };
            assert!(code.contains(&definition), "{name} does not exist");
        }
    }
}

#[test]
fn the_page_about_the_command_line_has_each_option() {
    let variables = include_str!("../../src/cli.rs").split("env = \"RAFT_").skip(1);
    let variables = variables.filter_map(|rest| rest.split('"').next());
    let options: Vec<_> = variables.map(|name| name.to_lowercase().replace('_', "-")).collect();
    let rows = include_str!("../../docs/command-line.md").split("\n| `--").skip(1);
    let documented: Vec<_> = rows.filter_map(|row| row.split('`').next()).collect();
    assert_eq!(documented, options);
}
