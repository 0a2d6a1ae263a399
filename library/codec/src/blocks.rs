//! Holds a large encoded value. Reading frees it block by block, so the value that is decoded from
//! the blocks can reuse their memory.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

/// Small enough that an allocator serves a block from the same memory as the parts of a state.
const BLOCK_BYTES: usize = 64 << 10;

/// A queue of bytes, which is what [`encode_large`](crate::encode_large) returns. Neither reading
/// nor writing ever fails.
#[derive(Debug, Default)]
pub struct Blocks {
    blocks: VecDeque<VecDeque<u8>>,
}

impl Blocks {
    /// How many bytes have not been read yet.
    pub fn remaining(&self) -> usize {
        self.blocks.iter().map(VecDeque::len).sum()
    }

    pub(crate) fn copy_to(&self, to: &mut dyn Write) -> io::Result<()> {
        let mut slices = self.blocks.iter().map(VecDeque::as_slices);
        slices.try_for_each(|(front, back)| to.write_all(front).and_then(|()| to.write_all(back)))
    }

    /// Puts these bytes before all others, without copying either.
    pub fn push_front(&mut self, bytes: Vec<u8>) {
        self.blocks.push_front(bytes.into());
    }

    pub(crate) fn push_back(&mut self, bytes: Vec<u8>) {
        self.blocks.push_back(bytes.into());
    }
}

impl From<Vec<u8>> for Blocks {
    fn from(bytes: Vec<u8>) -> Blocks {
        Blocks { blocks: VecDeque::from([bytes.into()]) }
    }
}

impl Write for Blocks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.blocks.back().is_none_or(|block| block.len() == block.capacity()) {
            self.blocks.push_back(VecDeque::with_capacity(BLOCK_BYTES));
        }
        let block = self.blocks.back_mut().expect("we have just made room");
        let room = block.capacity() - block.len();
        block.write(&bytes[..bytes.len().min(room)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Blocks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.blocks.front().is_some_and(VecDeque::is_empty) {
            self.blocks.pop_front();
        }
        self.blocks.front_mut().map_or(Ok(0), |block| block.read(buffer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{encode_large, encode_snapshot};
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use std::collections::BTreeMap;

    fn assert_same_bytes<V: Serialize + DeserializeOwned>(value: V) {
        let mut blocks = encode_large(&value, &[]).unwrap();
        let expected = encode_snapshot(&value, &[]).unwrap().bytes;
        assert_eq!(blocks.remaining(), expected.len());
        let mut bytes = Vec::new();
        blocks.read_to_end(&mut bytes).unwrap();
        assert!(bytes == expected);
        assert!(blocks.blocks.is_empty(), "what has been read is freed");
    }

    #[test]
    fn a_large_value_has_the_same_bytes_as_any_other() {
        for length in [0, 1, BLOCK_BYTES - 4, BLOCK_BYTES - 3, BLOCK_BYTES, 3 * BLOCK_BYTES] {
            assert_same_bytes("x".repeat(length));
            assert_same_bytes(vec![7_u8; length]);
        }
        assert_same_bytes(BTreeMap::from_iter((0..30_000).map(|key| (key, Some(key)))));
        // This one needs RON.
        assert_same_bytes(vec![Some(None), Some(Some(1))]);
    }
}
