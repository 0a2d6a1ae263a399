//! Encodes the library's own types, for messages and for files. `node/docs/internals/formats.md`
//! describes the formats, and says how they may change.
//!
//! Nearly everything is postcard, which is compact and fast, but knows fields only by their
//! position. Handshakes and the status are rare and keep growing, so they are MessagePack with the
//! names of their fields.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind, Read};

/// How deeply a handshake or a status may be nested. Skipping an unknown field is recursive, so
/// without a limit, anybody who can connect could overflow our stack. The value is arbitrary, but
/// well above the five or so levels that we use today.
const MAX_NAMED_DEPTH: usize = 32;

/// The line that a file begins with.
#[derive(Clone, Copy, Debug)]
pub struct FormatLine {
    /// A magic text, a space, the format version and a newline.
    pub line: &'static str,
    /// What kind of file this is. It completes the sentence "it is not ...".
    pub what: &'static str,
}

impl FormatLine {
    /// The bytes to write.
    pub fn bytes(self) -> &'static [u8] {
        self.line.as_bytes()
    }

    /// Reads the line from the start of a file.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if this is another kind of file, or has another format version.
    pub fn read(self, from: &mut dyn Read) -> io::Result<()> {
        let FormatLine { line, what } = self;
        let mut found = Vec::new();
        from.take(line.len() as u64).read_to_end(&mut found)?;
        if found == line.as_bytes() {
            return Ok(());
        }
        let (magic, supported) = line.trim_end().rsplit_once(' ').unwrap_or_default();
        let found = String::from_utf8_lossy(&found);
        let version = found.strip_prefix(magic).and_then(|rest| rest.trim().parse::<u32>().ok());
        let text = match version {
            Some(version) if version.to_string() != supported => format!(
                "it has format version {version}, but this release of little_raft_node only reads \
                 version {supported}. Run the release that wrote it, or a later one"
            ),
            _ => format!("it is not {what} of little_raft_node, or it is corrupt"),
        };
        Err(io::Error::new(ErrorKind::InvalidData, text))
    }
}

/// Encodes a value into a new buffer.
pub fn encoded<V: Serialize + ?Sized>(value: &V) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes
}

/// Encodes a value, appending it to a buffer.
///
/// # Panics
/// If the type uses a serde feature that postcard does not support. None of this library's types
/// do.
pub fn encode<V: Serialize + ?Sized>(value: &V, to: &mut Vec<u8>) {
    let bytes = std::mem::take(to);
    *to = postcard::to_extend(value, bytes)
        .unwrap_or_else(|error| panic!("a {} is too complex: {error}", std::any::type_name::<V>()));
}

/// Encodes a value along with the names of its fields.
///
/// # Panics
/// If the value fails to serialize itself. None of this library's types do.
pub(crate) fn encoded_with_names<V: Serialize>(value: &V) -> Vec<u8> {
    rmp_serde::to_vec_named(value)
        .unwrap_or_else(|error| panic!("cannot encode a {}: {error}", std::any::type_name::<V>()))
}

/// Decodes a value by the names of its fields. Fields that a newer release has added are skipped,
/// and an `Option` that an older release did not have is `None`.
///
/// # Errors
/// If the bytes are not a value of this type. The text says why.
pub fn decode_with_names<V: DeserializeOwned>(bytes: &[u8]) -> Result<V, String> {
    let mut from = rmp_serde::Deserializer::from_read_ref(bytes);
    from.set_max_depth(MAX_NAMED_DEPTH);
    V::deserialize(&mut from).map_err(|error| error.to_string())
}
