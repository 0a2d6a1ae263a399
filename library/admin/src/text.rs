//! Keeps text from users and peers from controlling the operator's terminal, or forging a line.

/// Spells out line breaks, escape codes, and the characters that reverse the text after them.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || changes_layout {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes each line and joins them, so that no line can contain a line break of its own.
pub fn escape_lines(lines: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(lines.into_iter().map(|line| escape(line.as_ref()))).join("\n")
}
