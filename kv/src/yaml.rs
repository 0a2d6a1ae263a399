//! Reads kv's and etcd's configuration files. We limit their size and depth, because the user may
//! have given us the wrong file.

use little_raft_admin::escape;
use serde::de::DeserializeOwned;
use serde_saphyr::{Error, MessageFormatter, UserMessageFormatter};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size limit for a configuration file, which leaves room for thousands of nodes.
const MAX_BYTES: u64 = 1 << 20;
/// How deeply the YAML may be nested. Our deepest setting is at level five.
const MAX_DEPTH: usize = 16;

/// Reads the text of a configuration file.
///
/// # Errors
/// Fails if the file cannot be read, is larger than 1 MB, or is not UTF-8.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        let text = format!("a configuration may have at most {MAX_BYTES} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, text));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::new(ErrorKind::InvalidData, "it is not UTF-8"))
}

/// Why a text is not the YAML that we expect.
pub(crate) struct YamlError {
    pub(crate) line: Option<u64>,
    pub(crate) reason: String,
}

pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    let budget = serde_saphyr::budget! { max_depth: MAX_DEPTH };
    // Templates often put all values in quotes, so we accept quoted numbers and booleans.
    let options =
        serde_saphyr::options! { budget: budget, with_snippet: false, coerce_quoted_scalars: true };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| YamlError {
        line: error.location().map(|location| location.line()),
        reason: escape(&describe(&error)),
    })
}

/// Rewords an error for an operator. The parser's own messages name Rust's types.
fn describe(error: &Error) -> String {
    let text = match error {
        Error::AliasError { error, .. } => return describe(error),
        Error::InvalidScalar { ty: "boolean", .. } => "this must be true or false",
        Error::InvalidScalar { .. } => "this must be a whole number, and not negative or huge",
        Error::NullIntoString { .. } => "this setting has no value",
        Error::Unexpected { expected: "mapping start", .. } => {
            "expected settings, as `name: value`"
        }
        Error::Unexpected { expected: "sequence start", .. } => "expected a list, as `[one, two]`",
        Error::Unexpected { expected: "string scalar" | "scalar", .. } => "expected a single value",
        Error::SerdeInvalidType { .. } | Error::SerdeInvalidValue { .. } => {
            "this is the wrong kind of value"
        }
        Error::SerdeInvalidLength { .. } => "this list has the wrong number of values",
        _ => return UserMessageFormatter.format_message(error).into(),
    };
    text.into()
}
