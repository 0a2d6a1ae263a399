//! Where the writer's bytes go: into a buffer, or into a comparison with the bytes that we have read.

use super::{Mismatch, require};
use crate::values::USUAL_SIZE;

pub(super) trait Output {
    fn put(&mut self, bytes: &[u8]) -> Result<(), Mismatch>;

    fn put_byte(&mut self, byte: u8) -> Result<(), Mismatch>;

    /// Writes `bytes`, and fails unless the iterator yields `length` of them. The compiler
    /// vectorizes the loop for a slice's iterator.
    fn put_all(&mut self, bytes: impl Iterator<Item = u8>, length: usize) -> Result<(), Mismatch>;

    /// Identifies the current position in the output. Only compare positions for equality.
    fn position(&self) -> usize;
}

/// Reserves `length` bytes and some extra. Without the extra, a large string would fill the buffer
/// exactly, and the next few bytes would cause a reallocation that copies it again.
#[inline]
fn make_room(buffer: &mut Vec<u8>, length: usize) {
    if length > buffer.capacity() - buffer.len() {
        buffer.reserve(length + USUAL_SIZE);
    }
}

impl Output for Vec<u8> {
    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) -> Result<(), Mismatch> {
        make_room(self, bytes.len());
        self.extend_from_slice(bytes);
        Ok(())
    }

    #[inline(always)]
    fn put_byte(&mut self, byte: u8) -> Result<(), Mismatch> {
        self.push(byte);
        Ok(())
    }

    #[inline]
    fn put_all(&mut self, bytes: impl Iterator<Item = u8>, length: usize) -> Result<(), Mismatch> {
        make_room(self, length);
        let start = self.len();
        self.extend(bytes);
        require(self.len() - start == length)
    }

    #[inline]
    fn position(&self) -> usize {
        self.len()
    }
}

/// An output that stores nothing, and fails at the first byte that differs from `expected`.
pub(super) struct Comparison<'a> {
    expected: &'a [u8],
}

impl<'a> Comparison<'a> {
    #[inline]
    pub(super) fn new(expected: &'a [u8]) -> Comparison<'a> {
        Comparison { expected }
    }

    #[inline]
    pub(super) fn is_complete(&self) -> bool {
        self.expected.is_empty()
    }
}

impl Output for Comparison<'_> {
    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) -> Result<(), Mismatch> {
        require(self.expected.split_off(..bytes.len()) == Some(bytes))
    }

    #[inline(always)]
    fn put_byte(&mut self, byte: u8) -> Result<(), Mismatch> {
        require(self.expected.split_off_first() == Some(&byte))
    }

    #[inline]
    fn put_all(&mut self, bytes: impl Iterator<Item = u8>, length: usize) -> Result<(), Mismatch> {
        let expected = self.expected.split_off(..length).ok_or(Mismatch)?;
        let add = |(bits, count), (ours, theirs): (u8, &u8)| (bits | (ours ^ theirs), count + 1);
        let (differing_bits, count) = bytes.zip(expected).fold((0, 0), add);
        require(differing_bits == 0 && count == length)
    }

    #[inline]
    fn position(&self) -> usize {
        self.expected.len()
    }
}
