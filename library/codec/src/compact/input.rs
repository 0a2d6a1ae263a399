//! Reads the numbers, names and strings of the compact format from bytes that may be damaged.

use super::{MAX_NAME_BYTES, Mismatch, require};

pub(super) struct Input<'a> {
    rest: &'a [u8],
}

impl<'a> Input<'a> {
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Input<'a> {
        Input { rest: bytes }
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Mismatch> {
        let (array, rest) = self.rest.split_first_chunk().ok_or(Mismatch)?;
        self.rest = rest;
        Ok(*array)
    }

    #[inline]
    pub(super) fn byte(&mut self) -> Result<u8, Mismatch> {
        self.rest.split_off_first().copied().ok_or(Mismatch)
    }

    #[inline]
    pub(super) fn is_next(&self, tag: u8) -> bool {
        self.rest.first() == Some(&tag)
    }

    /// Takes the next byte if it is this tag.
    #[inline]
    pub(super) fn skip(&mut self, tag: u8) -> bool {
        let is_next = self.is_next(tag);
        if is_next {
            self.rest = &self.rest[1..];
        }
        is_next
    }

    #[inline(always)]
    pub(super) fn varint(&mut self) -> Result<u64, Mismatch> {
        match self.byte()? {
            byte @ ..0x80 => Ok(byte.into()),
            byte => self.rest_of_varint(u64::from(byte & 0x7f)),
        }
    }

    fn rest_of_varint(&mut self, mut number: u64) -> Result<u64, Mismatch> {
        let mut shift = 7;
        while shift < u64::BITS {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
            shift += 7;
        }
        Err(Mismatch)
    }

    #[inline]
    pub(super) fn negative(&mut self) -> Result<i64, Mismatch> {
        Ok(!i64::try_from(self.varint()?).map_err(|_| Mismatch)?)
    }

    /// Reads the length of a string or a collection. Each entry takes at least a byte, so we reject
    /// a length beyond the remaining input. Otherwise a damaged length could cause a huge
    /// allocation.
    #[inline]
    pub(super) fn length(&mut self) -> Result<usize, Mismatch> {
        let length = self.varint()?;
        require(length <= self.rest.len() as u64)?;
        Ok(length as usize)
    }

    #[inline]
    pub(super) fn bytes(&mut self) -> Result<&'a [u8], Mismatch> {
        let length = self.length()?;
        self.rest.split_off(..length).ok_or(Mismatch)
    }

    #[inline]
    pub(super) fn text(&mut self) -> Result<&'a str, Mismatch> {
        str::from_utf8(self.bytes()?).map_err(|_| Mismatch)
    }

    #[inline]
    pub(super) fn name(&mut self) -> Result<&'a [u8], Mismatch> {
        let length = usize::from(self.byte()?);
        require(length <= MAX_NAME_BYTES)?;
        self.rest.split_off(..length).ok_or(Mismatch)
    }

    /// Reads the rest of the input after the value: the hash of its types, which we skip, and the
    /// digest, if the writer added one.
    #[inline]
    pub(super) fn into_digest(mut self) -> Result<Option<u64>, Mismatch> {
        let _types: [u8; 8] = self.array()?;
        if self.rest.is_empty() {
            return Ok(None);
        }
        Ok(Some(u64::from_le_bytes(self.rest.try_into().map_err(|_| Mismatch)?)))
    }
}
