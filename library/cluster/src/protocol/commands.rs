//! The form in which commands travel, from the caller's replica to the leader and through the log.
//!
//! A small command costs less to apply than to allocate, queue and lock for. So commands that are
//! waiting together are packed into one buffer, and treated as a unit until the store gets them.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

/// The most commands that we pack together. More would save little, and a `State` keeps its readers
/// waiting for all of them.
const MAX_COUNT: usize = 32;
/// A command of more bytes than this is not worth copying, and stays by itself.
const MAX_SMALL_BYTES: usize = 2 << 10;

/// Consecutive commands of one stream. Iterating removes the commands from the front.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct Commands {
    count: u8,
    /// The encoded commands. Each but the last comes after its length as a `u16`, so a single
    /// command needs no copy.
    bytes: Bytes,
}

/// [`Commands`] as a peer has sent them.
#[derive(Deserialize)]
struct Unchecked {
    count: u8,
    bytes: Bytes,
}

impl TryFrom<Unchecked> for Commands {
    type Error = &'static str;

    /// Each command takes memory, so a peer must not be able to claim hundreds of commands in two
    /// bytes.
    fn try_from(Unchecked { count, bytes }: Unchecked) -> Result<Commands, Self::Error> {
        if bytes.len() < 2 * usize::from(count.saturating_sub(1)) {
            return Err("there are more commands than their bytes have room for");
        }
        Ok(Commands { count, bytes })
    }
}

impl Commands {
    pub(crate) fn one(command: Bytes) -> Commands {
        Commands { count: 1, bytes: command }
    }

    pub(crate) fn pack(commands: &[&Bytes]) -> Vec<Commands> {
        let alike = commands.chunk_by(|one, next| one.len().max(next.len()) <= MAX_SMALL_BYTES);
        alike.flat_map(|alike| alike.chunks(MAX_COUNT)).map(Commands::join).collect()
    }

    fn join(commands: &[&Bytes]) -> Commands {
        if let [only] = commands {
            return Commands::one(Bytes::clone(only));
        }
        let mut bytes = Vec::with_capacity(commands.iter().map(|it| 2 + it.len()).sum());
        for (number, command) in (1..).zip(commands) {
            if number < commands.len() {
                bytes.extend((command.len() as u16).to_le_bytes());
            }
            bytes.extend_from_slice(command);
        }
        Commands { count: commands.len() as u8, bytes: bytes.into() }
    }

    /// The sum of the commands' [queued sizes](queued_size).
    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + self.len() * OVERHEAD - 2 * self.len().saturating_sub(1)
    }
}

/// The bytes that we count for the bookkeeping of a queued item, even an empty one.
const OVERHEAD: usize = 32;

/// What we count for these bytes in a queue.
pub(crate) fn queued_size(bytes: &[u8]) -> usize {
    bytes.len() + OVERHEAD
}

impl Iterator for Commands {
    type Item = Bytes;

    /// If a faulty peer has sent wrong lengths, all replicas cut the commands short in the same way.
    fn next(&mut self) -> Option<Bytes> {
        self.count = self.count.checked_sub(1)?;
        let length = match self.count {
            0 => usize::MAX,
            _ => self.bytes.try_get_u16_le().map_or(0, usize::from),
        };
        Some(self.bytes.split_to(length.min(self.bytes.len())))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count.into(), Some(self.count.into()))
    }
}

impl ExactSizeIterator for Commands {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_commands_share_a_buffer_and_all_come_back_in_order() {
        let lengths = (0..40).chain([70_000, 5, 0]);
        let commands =
            Vec::from_iter(lengths.map(|length| Bytes::from(vec![length as u8; length])));
        let packed = Commands::pack(&Vec::from_iter(&commands));
        assert_eq!(Vec::from_iter(packed.iter().map(Commands::len)), [32, 8, 1, 2]);
        assert_eq!(packed[3].size(), queued_size(&[0; 5]) + queued_size(&[]));
        assert_eq!(Vec::from_iter(packed.into_iter().flatten()), commands);
    }

    #[test]
    fn a_count_that_the_bytes_have_no_room_for_is_refused() {
        let send = |commands: &Commands| {
            postcard::from_bytes::<Commands>(&postcard::to_vec(commands).unwrap()).ok()
        };
        let empty = Commands::join(&[&Bytes::new(); MAX_COUNT]);
        assert_eq!(send(&empty).as_ref(), Some(&empty));
        assert_eq!(send(&Commands { count: empty.count + 1, ..empty }), None);
    }

    #[test]
    fn wrong_lengths_cause_no_panic() {
        assert_eq!(Commands { count: 9, bytes: vec![200, 0, 1].into() }.count(), 9);
    }
}
