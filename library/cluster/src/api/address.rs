//! The name by which operators and peers know a process.

use little_raft::ReplicaID;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::cmp::Ordering;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The longest host name, a colon and a port.
const MAX_BYTES: usize = 260;

/// Usually `host:port`. Two addresses are equal if DNS treats them alike, so `DB-1.example.:7000`
/// is the same as `db-1.example:7000`. We still show and first dial it as it was written, because
/// the final dot tells a resolver to skip its search list.
#[derive(Clone)]
pub(crate) struct Address(Arc<Spellings>);

struct Spellings {
    written: String,
    canonical: String,
}

impl Address {
    pub(crate) fn parse(text: &str) -> io::Result<Address> {
        if !is_plausible(text) {
            let text = format!(
                "{text:?} cannot be an address: use 1 to {MAX_BYTES} ASCII characters without spaces"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let canonical = match (text.parse::<SocketAddr>(), text.rsplit_once(':')) {
            (Ok(numeric), _) => numeric.to_string(),
            (_, Some((host, port))) => format!("{}:{port}", host.strip_suffix('.').unwrap_or(host)),
            (_, None) => text.to_string(),
        };
        Ok(Address::new(text.into(), canonical.to_ascii_lowercase()))
    }

    /// Parses the address that this process goes by, which its peers must be able to dial.
    pub(crate) fn parse_own(address: &str) -> io::Result<Address> {
        if address.parse().is_ok_and(|numeric: SocketAddr| numeric.ip().is_unspecified()) {
            let text = format!(
                "no peer can dial {address}: pass the address by which the other hosts know this \
                 host, and use this address only for listening"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        Address::parse(address)
    }

    /// On a `ChannelNetwork`, a replica's ID is also its address.
    pub(crate) fn of(id: ReplicaID) -> Address {
        Address::new(id.to_string(), id.to_string())
    }

    fn new(written: String, canonical: String) -> Address {
        Address(Arc::new(Spellings { written, canonical }))
    }

    /// The inverse of [`of`](Self::of).
    pub(crate) fn as_id(&self) -> Option<ReplicaID> {
        self.as_str().parse().ok()
    }

    pub(crate) fn as_str(&self) -> &str {
        let Address(spellings) = self;
        &spellings.written
    }

    /// What to dial, in order. A name that needs the search list, or is in `/etc/hosts`, may only
    /// resolve without a final dot.
    pub(crate) fn spellings(&self) -> Vec<String> {
        let mut spellings = vec![self.as_str().to_string(), self.canonical().to_string()];
        spellings.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
        spellings
    }

    pub(crate) fn canonical(&self) -> &str {
        let Address(spellings) = self;
        &spellings.canonical
    }
}

/// Not part of the public API. Whether `address` (`host:port`, or only a host) is a loopback
/// address, judging by its text alone, without a DNS lookup.
#[doc(hidden)]
pub fn is_loopback(address: &str) -> bool {
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    };
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(numeric) => numeric.to_canonical().is_loopback(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).eq_ignore_ascii_case("localhost"),
    }
}

fn is_plausible(text: &str) -> bool {
    (1..=MAX_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

impl PartialEq for Address {
    fn eq(&self, other: &Address) -> bool {
        self.canonical() == other.canonical()
    }
}

impl Eq for Address {}

impl PartialOrd for Address {
    fn partial_cmp(&self, other: &Address) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Address {
    fn cmp(&self, other: &Address) -> Ordering {
        self.canonical().cmp(other.canonical())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Address, D::Error> {
        Address::parse(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

/// A group's name also names its directory, and some file systems ignore case.
pub(crate) fn check_group_name(name: &str) -> io::Result<()> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let text = format!(
        "{name:?} cannot be the name of a group: use 1 to 64 lowercase letters, digits, hyphens \
         and underscores"
    );
    Err(io::Error::new(ErrorKind::InvalidInput, text))
}
