//! Which secrets a host accepts, and where it gets them from.

use little_raft_system as system;
use little_raft_system::files;
use std::env;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

const VARIABLE: &str = "RAFT_SECRET";
const FILE_VARIABLE: &str = "RAFT_SECRET_FILE";
/// The most secrets in a list. A rotation only needs two, and each one may cost a handshake.
const MAX_ENTRIES: usize = 8;
/// The most that we read of a secret file, in case `RAFT_SECRET_FILE` names a huge file by mistake.
/// That is far more than [`MAX_ENTRIES`] secrets take.
const MAX_FILE_BYTES: u64 = 4096;
const HOW_TO_MAKE_ONE: &str = "Make one with `openssl rand -hex 32`";

pub(crate) type Secret = [u8; 32];

/// One way in which two hosts may connect. It must not implement `Debug`, or a secret could end up
/// in a log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Secret(Secret),
    /// Whoever can connect is trusted, because of the network or because of TLS.
    Open,
}

/// Decides which secrets a host uses. `own` is what the program passed to `with_secret`. A secret
/// in `own` overrides the environment. But if `own` is only `none`, the environment wins, so that a
/// program cannot switch off the operator's secret.
pub(super) fn choose(own: &[Access], is_loopback: bool, address: &str) -> io::Result<Vec<Access>> {
    let has_secret = own.iter().any(|access| *access != Access::Open);
    if !has_secret && let Some(from_environment) = from_environment()? {
        return Ok(from_environment);
    }
    if !own.is_empty() {
        return Ok(own.into());
    }
    if is_loopback {
        return Ok(vec![Access::Open]);
    }
    Err(invalid(format!(
        "other machines can reach {address}, so this host needs TLS or a shared secret. \
         {HOW_TO_MAKE_ONE}, and give it to all hosts in {VARIABLE}, or in a file that \
         {FILE_VARIABLE} names. While running hosts lack it, append `,none`. If you trust \
         everybody who can reach the address, set {VARIABLE}=none"
    )))
}

fn from_environment() -> io::Result<Option<Vec<Access>>> {
    // A simulated machine must not depend on the shell that runs the test.
    if system::simulator::simulator().is_some() {
        return Ok(None);
    }
    // Templates often set a variable that they don't use to the empty string.
    let get = |name| env::var_os(name).filter(|value| !value.is_empty());
    let (source, parsed) = match (get(VARIABLE), get(FILE_VARIABLE)) {
        (None, None) => return Ok(None),
        (Some(text), None) => (VARIABLE, parse(&text.to_string_lossy())),
        (None, Some(path)) => (FILE_VARIABLE, read(path.as_ref()).and_then(|text| parse(&text))),
        _ => return Err(invalid(format!("set either {VARIABLE} or {FILE_VARIABLE}, not both"))),
    };
    // We don't repeat the file's name, because somebody may have put the secret itself there.
    let explain = |error: io::Error| invalid(format!("cannot use {source}: {error}"));
    parsed.map(Some).map_err(explain)
}

fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let file = system::files().open(path, files::Access::Read)?;
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(invalid(format!("the file has more than {MAX_FILE_BYTES} bytes")));
    }
    if bytes.contains(&0) {
        return Err(invalid("the file is binary or in UTF-16: save it as plain text".into()));
    }
    Ok(String::from_utf8_lossy(&bytes).into())
}

/// Parses a list of secrets. An error never quotes the text.
pub(crate) fn parse(text: &str) -> io::Result<Vec<Access>> {
    const BYTE_ORDER_MARK: char = '\u{feff}';
    let parts = text.trim_start_matches(BYTE_ORDER_MARK).split(',');
    // Reject an empty entry. Otherwise `$SECRET,none` would open the host to everybody if `SECRET`
    // is unset.
    if parts.clone().any(|part| part.trim().is_empty()) {
        return Err(invalid(format!("a secret is empty. {HOW_TO_MAKE_ONE}")));
    }
    let entries = Vec::from_iter(parts.flat_map(str::split_whitespace));
    if entries.len() > MAX_ENTRIES {
        return Err(invalid(format!("it lists more than {MAX_ENTRIES} secrets")));
    }
    let malformed =
        || invalid(format!("a secret must be 64 hexadecimal digits, or `none`. {HOW_TO_MAKE_ONE}"));
    entries.into_iter().map(|entry| parse_entry(entry).ok_or_else(malformed)).collect()
}

/// Parses `none`, or 64 hexadecimal digits. We accept no passwords, because whoever records a
/// handshake could guess them offline.
fn parse_entry(entry: &str) -> Option<Access> {
    if entry.eq_ignore_ascii_case("none") {
        return Some(Access::Open);
    }
    let digits: Vec<u32> = entry.chars().map(|it| it.to_digit(16)).collect::<Option<_>>()?;
    let (pairs, []) = digits.as_chunks() else { return None };
    let bytes = Vec::from_iter(pairs.iter().map(|[high, low]| (16 * high + low) as u8));
    bytes.try_into().ok().map(Access::Secret)
}

fn invalid(text: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_file_gives_the_same_secrets_however_it_was_saved() {
        let secret = "a0".repeat(32);
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in [
            format!("{secret},none"),
            format!("\u{feff}{secret}\r\nnone\r\n"),
            format!(" {}, NONE\n\n", secret.to_uppercase()),
        ] {
            fs::write(&file, text).unwrap();
            let parsed = parse(&read(file.path()).unwrap()).unwrap();
            assert!(parsed == [Access::Secret([0xa0; 32]), Access::Open]);
        }
        fs::write(&file, Vec::from_iter(secret.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("UTF-16"));
    }

    #[test]
    fn a_malformed_secret_is_refused_without_being_repeated() {
        let secret = "a0".repeat(32);
        let too_many = [&secret[..]; MAX_ENTRIES + 1].join(",");
        let signed = "+a".repeat(32);
        for text in ["", ",none", "a0a0", &secret[1..], &format!("{secret}a"), &signed, &too_many] {
            let error = parse(text).err().unwrap();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            assert!(!error.to_string().contains("a0"), "{error}");
        }
    }
}
