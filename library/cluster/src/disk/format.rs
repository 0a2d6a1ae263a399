//! The line with which each of our files begins, and the error for a file that makes no sense.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Takes the line "`magic` `version`" off the start of a file, and returns the rest.
pub(super) fn strip_format_line<'a>(
    content: &'a [u8], magic: &str, path: &Path,
) -> io::Result<&'a [u8]> {
    let rest = content.strip_prefix(magic.as_bytes()).ok_or_else(|| corrupt(path))?;
    match rest {
        [b' ', b'1', b'\n', rest @ ..] => Ok(rest),
        [b' ', version @ b'2'..=b'9', b'\n', ..] => {
            let text = format!(
                "{} has format version {}, but this release only reads version 1: run the release \
                 that wrote it, or a later one",
                path.display(),
                char::from(*version)
            );
            Err(io::Error::new(ErrorKind::InvalidData, text))
        }
        _ => Err(corrupt(path)),
    }
}

pub(super) fn corrupt(path: &Path) -> io::Error {
    let path = path.display();
    let text = format!("{path} is corrupt, or comes from another directory: replace this replica");
    io::Error::new(ErrorKind::InvalidData, text)
}
