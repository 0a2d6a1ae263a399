//! `docs/stores.md` shows the code of this package, and a little of `stores`.

const PAGE: &str = include_str!("../../../docs/stores.md");
const GLUE: &str = include_str!("../src/db.rs");

#[test]
fn the_page_shows_all_of_the_glue_and_no_code_from_elsewhere() {
    let words = |code: &str| Vec::from_iter(code.split_whitespace()).join(" ");
    let others = [
        include_str!("../src/main.rs"),
        include_str!("../src/texts.rs"),
        include_str!("../src/tests.rs"),
        include_str!("../../stores/src/rocks.rs"),
    ];
    let program = words(&(others.concat() + GLUE));
    for block in PAGE.split("```rust").skip(1) {
        let (code, _) = block.split_once("```").unwrap();
        assert!(program.contains(&words(code)), "{code}");
    }
    assert!(words(PAGE).contains(&words(GLUE)));
    let code = GLUE.lines().filter(|line| !line.is_empty() && !line.starts_with("use "));
    assert!(code.count() <= 65);
}
