//! Splits SQL into tokens and statements.
//!
//! SQLite does the parsing. We only need to know where a statement of a migration begins, and a few
//! facts about a schema that no pragma reveals.

use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A keyword, a name, a number or a punctuation mark.
    Bare,
    /// A name in double quotes, backticks or brackets.
    Quoted,
    String,
    Comment,
}

#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) kind: Kind,
    /// In lower case, and without quotes. A quote that is escaped by doubling starts a new token.
    pub(crate) text: String,
    /// The offset in bytes.
    pub(crate) start: usize,
}

impl Token {
    /// Whether this is a certain keyword or punctuation mark.
    pub(crate) fn is(&self, text: &str) -> bool {
        self.kind == Kind::Bare && self.text == text
    }
}

/// What opens and closes each token that may contain anything.
const DELIMITERS: [(&str, &str, Kind); 6] = [
    ("--", "\n", Kind::Comment),
    ("/*", "*/", Kind::Comment),
    ("'", "'", Kind::String),
    ("\"", "\"", Kind::Quoted),
    ("`", "`", Kind::Quoted),
    ("[", "]", Kind::Quoted),
];

pub(crate) fn tokens_and_comments(sql: &str) -> Vec<Token> {
    let is_letter =
        |it: char| it.is_ascii_alphanumeric() || it == '_' || it == '$' || !it.is_ascii();
    // SQLite takes a byte order mark for white space.
    let is_space = |it: char| it.is_ascii_whitespace() || it == '\u{feff}';
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start_matches(is_space);
    while !rest.is_empty() {
        let delimiters = DELIMITERS.iter().find(|(open, ..)| rest.starts_with(open));
        let (text, after) = match delimiters {
            Some((open, close, _)) => {
                let inside = &rest[open.len()..];
                inside.split_once(close).unwrap_or((inside, ""))
            }
            None => rest.split_at(rest.find(|it| !is_letter(it)).unwrap_or(rest.len()).max(1)),
        };
        let kind = delimiters.map_or(Kind::Bare, |(.., kind)| *kind);
        tokens.push(Token { kind, text: text.to_ascii_lowercase(), start: sql.len() - rest.len() });
        rest = after.trim_start_matches(is_space);
    }
    tokens
}

pub(crate) fn tokens(sql: &str) -> Vec<Token> {
    tokens_and_comments(sql).into_iter().filter(|token| token.kind != Kind::Comment).collect()
}

/// Turns the `LIMIT ?` of the outermost query into `LIMIT +?`, which means the same but is faster.
/// SQLite's planner uses the value of a bare parameter, and so recompiles the statement each time
/// that the parameter is bound.
///
/// This runs for each read, so we only scan the last few words. If they contain no quote and no
/// parenthesis, the `LIMIT` cannot be in a string or a subquery. It may be in a comment, where a
/// plus sign does no harm.
pub(crate) fn hide_bound_limit(sql: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"?:@$_,;".contains(&byte);
    let mut rest = sql.trim_ascii_end();
    // We look at five words, because the longest ending is `LIMIT ? OFFSET ? ;`.
    for _ in 0..5 {
        let word = rest.split_ascii_whitespace().next_back()?;
        if word.eq_ignore_ascii_case("limit") {
            let parameter = sql[rest.len()..].trim_ascii_start();
            let is_bound = parameter.starts_with(['?', ':', '@', '$']);
            return is_bound.then(|| [rest, " +", &sql[rest.len()..]].concat());
        }
        if !word.bytes().all(is_plain) {
            return None;
        }
        rest = rest[..rest.len() - word.len()].trim_ascii_end();
    }
    None
}

/// The text of the token after the first occurrence of these keywords.
pub(crate) fn word_after(sql: &str, keywords: &[&str]) -> Option<String> {
    let tokens = tokens(sql);
    let found = tokens.windows(keywords.len() + 1).find(|window| starts_with(window, keywords))?;
    Some(found[keywords.len()].text.clone())
}

pub(crate) fn starts_with(tokens: &[Token], keywords: &[&str]) -> bool {
    tokens.len() >= keywords.len()
        && tokens.iter().zip(keywords).all(|(token, word)| token.is(word))
}

/// Whether a semicolon after these tokens ends the statement. A semicolon inside a trigger does
/// not.
pub(crate) fn is_complete(tokens: &[Token]) -> bool {
    let is_trigger = starts_with(tokens, &["create", "trigger"])
        || starts_with(tokens, &["create", "temp", "trigger"])
        || starts_with(tokens, &["create", "temporary", "trigger"]);
    !is_trigger || starts_with(&tokens[tokens.len() - 2..], &[";", "end"])
}

/// A pair of parentheses, such as the call of a function.
#[derive(Debug)]
pub(crate) struct Group {
    /// The token before the opening parenthesis.
    pub(crate) name: String,
    /// The bytes between the parentheses.
    pub(crate) range: Range<usize>,
    /// The names of the groups around this one.
    pub(crate) inside: Vec<String>,
    /// The parts between the commas. A nested group appears as its opening parenthesis.
    pub(crate) arguments: Vec<Vec<Token>>,
}

pub(crate) fn groups(sql: &str) -> Vec<Group> {
    let mut open: Vec<Group> = Vec::new();
    let mut closed = Vec::new();
    for pair in tokens(sql).windows(2) {
        let [previous, token] = pair else { continue };
        if token.is(")") {
            closed.extend(
                open.pop().map(|group| Group { range: group.range.start..token.start, ..group }),
            );
        } else if !token.is(",")
            && let Some(group) = open.last_mut()
        {
            match group.arguments.last_mut() {
                Some(argument) if !previous.is(",") => argument.push(token.clone()),
                _ => group.arguments.push(vec![token.clone()]),
            }
        }
        if token.is("(") {
            let inside = open.iter().map(|group| group.name.clone()).collect();
            open.push(Group {
                name: previous.text.clone(),
                range: token.start + 1..sql.len(),
                inside,
                arguments: Vec::new(),
            });
        }
    }
    closed
}

/// Quotes a name for use in SQL.
pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::hide_bound_limit;

    #[test]
    fn only_the_bound_limit_of_the_outermost_query_is_hidden() {
        for (sql, hidden) in [
            ("SELECT a FROM t LIMIT ?", Some("SELECT a FROM t LIMIT + ?")),
            (
                "SELECT é FROM t limit\n:n OFFSET ?2;",
                Some("SELECT é FROM t limit +\n:n OFFSET ?2;"),
            ),
            ("SELECT a FROM t LIMIT 5", None),
            ("SELECT ' LIMIT ? '", None),
            ("SELECT 1 /* LIMIT ? */", None),
            ("SELECT a AS my_limit$1 FROM t", None),
            ("SELECT (SELECT a FROM t LIMIT ?)", None),
        ] {
            assert_eq!(hide_bound_limit(sql).as_deref(), hidden, "{sql}");
        }
    }
}
