//! The documents agree with the repository: their examples, links, options and names of tests.

use crate::{files, read, root};
use std::fs;
use std::path::Path;

/// The rest of a text, from `beginning` on.
fn text_from<'a>(text: &'a str, beginning: &str) -> &'a str {
    let start = text.find(beginning).unwrap_or_else(|| panic!("there is no {beginning:?}"));
    &text[start..]
}

#[test]
fn the_front_page_of_the_core_shows_the_counter() {
    let program = read("examples/counter/src/main.rs");
    let page = read("little_raft/src/lib.rs").replace("//! ", "").replace("//!", "");
    assert!(page.contains(text_from(&program, "\nuse ")), "copy the counter into lib.rs");
}

#[test]
fn the_readme_shows_how_the_counter_implements_the_traits() {
    let program = read("examples/counter/src/main.rs");
    let (traits, _) = text_from(&program, "\n/// ").split_once("\nfn main").unwrap();
    assert!(read("README.md").contains(traits), "copy this into README.md: {traits}");
}

#[test]
fn the_readme_stays_short() {
    assert!(read("README.md").lines().count() <= 150);
}

fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let mut title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        title == anchor
    })
}

/// The targets of all links of the form `[text](target)`.
fn inline_links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

/// The label and the target of each line of the form `[label]: target`.
fn link_definitions(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

#[test]
fn a_readme_that_is_a_front_page_has_no_links_that_are_dead_on_docs_rs() {
    let is_path = |link: &str| !link.contains(':') && !link.starts_with('#');
    for readme in files(&root(), "README.md") {
        let lib = fs::read_to_string(readme.with_file_name("src/lib.rs")).unwrap_or_default();
        if !lib.contains(r#"include_str!("../README.md")"#) {
            continue;
        }
        let text = fs::read_to_string(&readme).unwrap();
        let readme = readme.display();
        for link in inline_links(&text) {
            assert!(!is_path(link), "{readme}: define {link} at the bottom, and again in lib.rs");
        }
        for (label, target) in link_definitions(&text) {
            let is_redefined = lib.contains(&format!("//! [{label}]: "));
            assert!(!is_path(target) || is_redefined, "{readme}: define [{label}] in lib.rs too");
        }
    }
}

#[test]
fn links_lead_somewhere() {
    let mut broken = Vec::new();
    for page in files(&root(), ".md") {
        let text = fs::read_to_string(&page).unwrap();
        let definitions = link_definitions(&text).map(|(_, target)| target);
        for link in inline_links(&text).chain(definitions).filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// The list items and the table rows of a text, without the tables' headers.
fn items_and_rows(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n\n").flat_map(|block| {
        let header_lines = if block.starts_with('|') { 2 } else { 0 };
        block.lines().skip(header_lines).filter(|line| line.starts_with(['-', '|']))
    })
}

/// A guarantee is a list item or a table row. Its line has an HTML comment that names tests and,
/// in quotes, invariants of the simulator, separated by commas.
#[test]
fn each_guarantee_names_a_test_or_an_invariant_that_exists() {
    let sources = ["little_raft", "library", "testing", "examples"];
    let sources = sources.iter().flat_map(|dir| files(&root().join(dir), ".rs"));
    let code: String = sources.map(|file| fs::read_to_string(file).unwrap()).collect();
    let page = read("docs/guarantees.md");
    let (promises, _) = page.split_once("\n## Faults that are not detected").unwrap();
    let guarantees: Vec<&str> = items_and_rows(promises).collect();
    assert!(guarantees.len() > 20);
    for guarantee in guarantees {
        let comment = guarantee.split_once("<!-- ").and_then(|(_, rest)| rest.split_once(" -->"));
        let (names, _) = comment.unwrap_or_else(|| panic!("no test is named in: {guarantee}"));
        for name in names.split(", ") {
            let is_invariant = name.starts_with('"');
            let definition = if is_invariant { name.to_string() } else { format!("fn {name}(") };
            assert!(!name.is_empty() && code.contains(&definition), "{name:?} does not exist");
        }
    }
}

#[test]
fn the_deployment_files_neither_delete_volumes_nor_create_clusters() {
    for dir in ["kv/packaging", "examples/bookings/deploy"] {
        for file in fs::read_dir(root().join(dir)).unwrap().map(|entry| entry.unwrap().path()) {
            let text = fs::read_to_string(&file).unwrap().to_lowercase();
            for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
                let is_harmful = line.contains("retentionpolicy") || line.contains("bootstrap");
                assert!(!is_harmful, "{}: {line}", file.display());
            }
        }
    }
}

#[test]
fn the_index_of_the_examples_has_them_all() {
    let index = read("examples/README.md");
    for entry in fs::read_dir(root().join("examples")).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let is_listed = index.contains(&format!("]({name}/"));
        assert!(is_listed || name == "README.md", "add `{name}` to examples/README.md");
    }
}

#[test]
fn the_index_of_the_manual_has_all_pages() {
    let index = read("README.md");
    for page in files(&root().join("docs"), ".md") {
        let name = page.file_name().unwrap().to_str().unwrap();
        let links = [format!("](docs/{name})"), format!("](docs/{name}#")];
        assert!(links.iter().any(|link| index.contains(link)), "add docs/{name} to README.md");
    }
}

#[test]
fn each_alert_names_a_section_of_the_runbook() {
    let rules = read("library/admin/alerts/rules.yml");
    for alert in rules.split("- alert: ").skip(1) {
        let (_, anchor) = alert.split_once("runbook: docs/runbook.md#").expect(alert);
        let anchor = anchor.lines().next().unwrap();
        assert!(has_anchor(&root().join("docs/runbook.md"), anchor), "{anchor}");
    }
}
