use test_support::{code_blocks, follow};

#[test]
fn the_commands_in_the_readme_of_sqlite_print_what_it_says() {
    let readme = include_str!("../../../methods/sqlite/README.md");
    let programs = [
        ("./reminders-1", env!("CARGO_BIN_EXE_reminders")),
        ("./reminders-2", env!("CARGO_BIN_EXE_reminders-2")),
    ];
    follow(code_blocks(readme, "console"), &programs);
}
