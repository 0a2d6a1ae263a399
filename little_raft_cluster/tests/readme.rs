//! The README of the repository shows the example of this package's README, which is a doctest.

#[test]
fn the_readme_of_the_repository_shows_the_tested_example() {
    let example = |readme: &str| -> Vec<String> {
        let (_, rest) = readme.split_once("```rust\nuse little_raft_cluster").expect("an example");
        let lines = rest.lines().take_while(|line| *line != "```");
        lines.filter(|line| !line.starts_with("# ")).map(String::from).collect()
    };
    assert_eq!(example(include_str!("../../README.md")), example(include_str!("../README.md")));
}
