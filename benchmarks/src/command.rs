//! The commands, and the state machine that each replica of each system applies them to.

use std::fmt::Debug;

use bytes::Bytes;

/// The bytes in a command, as in our other benchmarks.
const SIZE: usize = 256;

/// A command as a client of a replicated state machine would make it.
pub trait Command: Clone + Debug + Send + Sync + Unpin + 'static {
    /// The command with this number. Numbers count from zero within a measurement.
    fn numbered(number: u64) -> Self;
    fn as_slice(&self) -> &[u8];
}

/// A command carried by value.
#[derive(Clone, Copy, Debug)]
pub struct Fixed([u8; SIZE]);

impl Command for Fixed {
    fn numbered(number: u64) -> Self {
        let mut bytes = [0; SIZE];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        bytes[SIZE - 8..].copy_from_slice(&(!number).to_le_bytes());
        Self(bytes)
    }

    fn as_slice(&self) -> &[u8] {
        &self.0
    }
}

/// A command in a shared, reference-counted buffer.
#[derive(Clone, Debug)]
pub struct Counted(Bytes);

impl Counted {
    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl Command for Counted {
    fn numbered(number: u64) -> Self {
        // `from_owner` puts the count and the bytes into one allocation; `from(Vec)` would
        // allocate a second time when the buffer is first shared.
        let Fixed(bytes) = Fixed::numbered(number);
        Self(Bytes::from_owner(bytes))
    }

    fn as_slice(&self) -> &[u8] {
        &self.0
    }
}

/// The state machine: the number of commands that it has applied, and a digest of their content and
/// order. It is cheap, so that it does not hide the cost of the systems.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub count: u64,
    pub digest: u64,
}

impl State {
    #[inline]
    pub fn apply(&mut self, command: &[u8]) {
        let word = word_at(command, 0) ^ word_at(command, command.len() - 8).rotate_left(32);
        // The product does not depend on the command before, so the CPU can compute it in advance.
        self.digest =
            self.digest.rotate_left(5).wrapping_add(word.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        self.count += 1;
    }
}

#[inline]
fn word_at(bytes: &[u8], position: usize) -> u64 {
    let word = bytes[position..position + 8].try_into().expect("a slice of 8 bytes");
    u64::from_le_bytes(word)
}
