//! A batch of writes, as it travels from the leader to a follower.

use std::io::{self, Read};

/// The header has the length of the content and the number of writes, in four bytes each.
const HEADER_BYTES: usize = 8;

/// One `Batch` is filled over and over, so that its memory is only allocated once.
#[derive(Default)]
pub struct Batch {
    frame: Vec<u8>,
}

impl Batch {
    pub fn fill<'a>(&mut self, writes: impl Iterator<Item = &'a [u8]>) {
        self.frame.resize(HEADER_BYTES, 0);
        let mut count: u32 = 0;
        for write in writes {
            self.frame.extend(write);
            count += 1;
        }
        let length = self.content().len() as u32;
        self.frame[..4].copy_from_slice(&length.to_le_bytes());
        self.frame[4..HEADER_BYTES].copy_from_slice(&count.to_le_bytes());
    }

    pub fn read_from(&mut self, stream: &mut impl Read) -> io::Result<()> {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header)?;
        self.frame.resize(HEADER_BYTES + number_at(&header, 0) as usize, 0);
        self.frame[..HEADER_BYTES].copy_from_slice(&header);
        stream.read_exact(&mut self.frame[HEADER_BYTES..])
    }

    /// The header and the content.
    pub fn frame(&self) -> &[u8] {
        &self.frame
    }

    pub fn content(&self) -> &[u8] {
        &self.frame[HEADER_BYTES..]
    }

    pub fn writes(&self) -> u64 {
        number_at(&self.frame, 4).into()
    }
}

fn number_at(header: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(*header[offset..].first_chunk().expect("the header is complete"))
}
