//! Types along with a document.

use crate::{free_address, skip};
use std::process::Command;

/// Unlike somebody who types, a script has to wait until a server listens.
const PREAMBLE: &str = r#"
trap 'kill $(jobs -p)' EXIT
curl() {
    local url=${!#}
    command curl -s --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused "${url%%/*}" >/dev/null &&
        command curl -s --noproxy '*' --max-time 60 "$@"
}
"#;

/// The content of the code blocks whose language begins like this.
pub fn code_blocks<'a>(markdown: &'a str, language: &str) -> impl Iterator<Item = &'a str> {
    let blocks = markdown.split("```").skip(1).step_by(2);
    let chosen = blocks.filter(move |block| block.starts_with(language));
    chosen.filter_map(|block| block.split_once('\n')).map(|(_, code)| code)
}

/// Runs the lines that begin with `$ ` in one shell, with free ports and in an empty directory.
/// `programs` pairs the paths in the document with the real ones.
///
/// # Panics
/// Unless the commands print the other lines. In those, `…` stands for the rest of the line.
pub fn follow<'a>(blocks: impl Iterator<Item = &'a str>, programs: &[(&str, &str)]) {
    if Command::new("curl").arg("--version").output().is_err() {
        return skip("curl is missing");
    }
    let mut text = String::from_iter(blocks);
    for (written, real) in programs {
        text = text.replace(written, real);
    }
    for port in (7001..=7007).chain(8001..=8007) {
        text = text.replace(&format!("127.0.0.1:{port}"), &free_address());
    }
    let commands = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("$ ")));
    let script = PREAMBLE.to_string() + &commands.join("\n");
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("bash").args(["-c", &script]).current_dir(&dir).output().unwrap();

    let expected = Vec::from_iter(text.lines().filter(|line| !line.starts_with("$ ")));
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut printed = Vec::from_iter(printed.lines());
    for (line, pattern) in printed.iter_mut().zip(&expected) {
        if pattern.strip_suffix('…').is_some_and(|start| line.starts_with(start)) {
            *line = pattern;
        }
    }
    assert_eq!(printed, expected, "{}", String::from_utf8_lossy(&output.stderr));
}
