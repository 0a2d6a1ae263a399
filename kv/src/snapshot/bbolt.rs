//! Reads and writes the files of bbolt, etcd's storage engine, one page at a time.
//!
//! A file holds named *buckets*, each of which is a B+tree of keys and values. Two meta pages point
//! to the root bucket, whose values point to the other buckets. All numbers are little-endian:
//!
//! | Part | Fields, and their sizes in bytes |
//! | --- | --- |
//! | page header | number 8, kind 2, elements 2, overflow pages 4 |
//! | meta | magic 4, version 4, page size 4, flags 4, root bucket 16, freelist 8, pages 8, transaction 8, checksum 8 |
//! | branch element | offset 4, key length 4, child page 8 |
//! | leaf element | flags 4, offset 4, key length 4, value length 4 |
//! | bucket | root page 8, sequence 8; if the root is 0, the bucket's only leaf follows |
//!
//! The elements come right after the header. An offset leads from an element to its key, which is
//! followed by its value. A page that needs more room continues in its overflow pages.

use bytes::{Buf, BufMut, Bytes};
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;
/// Tells bbolt to find the free pages by itself, as it always does for etcd.
const NO_FREELIST: u64 = u64::MAX;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// The size of a meta page's fields before the checksum.
const META_BYTES: usize = 56;
/// The page size that we write. etcd uses that of its machine, but reads any.
const PAGE_BYTES: usize = 4096;
/// We close a leaf once it is this large, so the padding of its last page adds an eighth at most.
const LEAF_BYTES: usize = 8 * PAGE_BYTES;
/// The most children that we give a branch. This many revisions fit into one page.
const FANOUT: usize = 100;
/// Keeps a corrupt header from making us allocate gigabytes. bbolt splits a large leaf once it has
/// five values, and those that kv accepts have at most 2 MB.
const MAX_PAGE_BYTES: u64 = 64 << 20;

/// A key of a bucket, and its value.
pub(super) struct Row {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
}

impl Row {
    pub(super) fn new(key: impl AsRef<[u8]>, value: Vec<u8>) -> Row {
        Row { key: Bytes::copy_from_slice(key.as_ref()), value: value.into() }
    }
}

pub(super) fn damaged(reason: impl Display) -> io::Error {
    let message = format!("the snapshot is truncated or damaged ({reason}); copy or save it again");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// FNV-1a, with 64 bits.
fn checksum(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3);
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, step)
}

fn slice(page: &Bytes, start: usize, length: usize) -> io::Result<Bytes> {
    let part = page.get(start..).and_then(|rest| rest.get(..length));
    Ok(page.slice_ref(part.ok_or_else(|| damaged("an element lies outside its page"))?))
}

fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).map_err(damaged)?;
    Ok(bytes.into())
}

/// Whether the file begins like a snapshot of etcd.
pub fn is_snapshot(file: &File) -> bool {
    read_at(file, HEADER_BYTES as u64, 4).is_ok_and(|mut magic| magic.get_u32_le() == MAGIC)
}

struct Meta {
    page_bytes: u64,
    root: Bytes,
    transaction: u64,
}

impl Meta {
    fn read(file: &File, offset: u64) -> io::Result<Meta> {
        let mut fields = read_at(file, offset + HEADER_BYTES as u64, META_BYTES + 8)?;
        let is_intact = fields.split_off(META_BYTES).get_u64_le() == checksum(&fields);
        if !is_intact || fields.get_u32_le() != MAGIC || fields.get_u32_le() != VERSION {
            return Err(damaged("a meta page is invalid"));
        }
        let page_bytes = fields.get_u32_le().into();
        let _flags = fields.get_u32_le();
        let root = fields.split_to(BUCKET_BYTES);
        let _freelist_and_pages = fields.get_u128_le();
        Ok(Meta { page_bytes, root, transaction: fields.get_u64_le() })
    }
}

/// Reads the rows of one bucket in order. It trusts nothing in the file.
pub(super) struct Cursor<'a> {
    file: &'a File,
    page_bytes: u64,
    /// The rest of the current leaf.
    rows: VecDeque<Row>,
    /// The pages that we have yet to visit, with the next one at the end.
    pending: Vec<u64>,
    /// A tree has only one path to each page. If we followed a second, we might go round in circles.
    seen: HashSet<u64>,
}

impl<'a> Cursor<'a> {
    /// Opens the bucket `name`, or returns `None` if there is no such bucket.
    pub(super) fn open(file: &'a File, name: &str) -> io::Result<Option<Cursor<'a>>> {
        let first = Meta::read(file, 0)?;
        let second = Meta::read(file, first.page_bytes)?;
        let meta = if second.transaction > first.transaction { second } else { first };
        let mut buckets = Cursor::new(file, meta.page_bytes, &meta.root)?;
        while let Some(bucket) = buckets.next()? {
            if bucket.key == name {
                return Cursor::new(file, meta.page_bytes, &bucket.value).map(Some);
            }
        }
        Ok(None)
    }

    fn new(file: &'a File, page_bytes: u64, bucket: &Bytes) -> io::Result<Cursor<'a>> {
        let (rows, pending, seen) = Default::default();
        let mut cursor = Cursor { file, page_bytes, rows, pending, seen };
        match slice(bucket, 0, BUCKET_BYTES)?.get_u64_le() {
            0 => cursor.visit(&bucket.slice(BUCKET_BYTES..))?,
            root => cursor.pending.push(root),
        }
        Ok(cursor)
    }

    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        while self.rows.is_empty() {
            let Some(number) = self.pending.pop() else { break };
            let offset = number.saturating_mul(self.page_bytes);
            let mut header = read_at(self.file, offset, HEADER_BYTES)?;
            let own_number = header.get_u64_le();
            let _kind_and_elements = header.get_u32_le();
            let length = (1 + u64::from(header.get_u32_le())) * self.page_bytes;
            if own_number != number || length > MAX_PAGE_BYTES || !self.seen.insert(number) {
                return Err(damaged(format!("page {number} is misplaced or too long")));
            }
            self.visit(&read_at(self.file, offset, length as usize)?)?;
        }
        Ok(self.rows.pop_front())
    }

    /// Queues the rows of a leaf, or the children of a branch.
    fn visit(&mut self, page: &Bytes) -> io::Result<()> {
        let mut header = slice(page, 0, HEADER_BYTES)?;
        let number = header.get_u64_le();
        let kind = header.get_u16_le();
        if kind != BRANCH && kind != LEAF {
            return Err(damaged(format!("page {number} is neither a branch nor a leaf")));
        }
        for index in (0..usize::from(header.get_u16_le())).rev() {
            let start = HEADER_BYTES + index * ELEMENT_BYTES;
            let mut element = slice(page, start, ELEMENT_BYTES)?;
            if kind == BRANCH {
                let _offset_and_key_length = element.get_u64_le();
                self.pending.push(element.get_u64_le());
                continue;
            }
            let _flags = element.get_u32_le();
            let key_start = start.saturating_add(element.get_u32_le() as usize);
            let key = slice(page, key_start, element.get_u32_le() as usize)?;
            let value = slice(page, key_start + key.len(), element.get_u32_le() as usize)?;
            self.rows.push_front(Row { key, value });
        }
        Ok(())
    }
}

/// Builds a file from the leaves up, and only remembers the first key of each.
pub(super) struct Writer<'a> {
    file: &'a File,
    next_page: u64,
    buckets: BTreeMap<&'static str, Row>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(file: &'a File) -> Writer<'a> {
        // The meta pages come first, but we can only fill them in at the end.
        Writer { file, next_page: 2, buckets: BTreeMap::new() }
    }

    /// Writes a bucket, whose rows must be sorted by key.
    pub(super) fn bucket(
        &mut self, name: &'static str, rows: impl IntoIterator<Item = io::Result<Row>>,
    ) -> io::Result<()> {
        let bucket = self.tree(0, rows)?;
        self.buckets.insert(name, Row::new(name, bucket));
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        let buckets = std::mem::take(&mut self.buckets);
        let mut meta = [MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
        meta.extend(self.tree(IS_BUCKET, buckets.into_values().map(Ok))?);
        let transaction = 1;
        meta.extend([NO_FREELIST, self.next_page, transaction].map(u64::to_le_bytes).concat());
        meta.put_u64_le(checksum(&meta));
        self.next_page = 0;
        self.page(META, 0, &meta)?;
        self.page(META, 0, &meta)
    }

    /// Writes a tree whose leaf elements have these `flags`, and returns it as an encoded bucket.
    fn tree(
        &mut self, flags: u32, rows: impl IntoIterator<Item = io::Result<Row>>,
    ) -> io::Result<Vec<u8>> {
        let mut level = Vec::new();
        let mut leaf = Vec::new();
        let mut bytes = 0;
        for row in rows {
            if bytes >= LEAF_BYTES {
                level.push(self.node(LEAF, flags, &std::mem::take(&mut leaf))?);
                bytes = 0;
            }
            let row = row?;
            bytes += ELEMENT_BYTES + row.key.len() + row.value.len();
            leaf.push(row);
        }
        level.push(self.node(LEAF, flags, &leaf)?);
        while level.len() > 1 {
            // bbolt relies on every branch having at least two children when it deletes rows, so
            // we spread them evenly instead of leaving the remainder to the last branch.
            let children = std::mem::take(&mut level);
            let branches = children.len().div_ceil(FANOUT);
            let start = |branch| branch * children.len() / branches;
            for branch in 0..branches {
                level.push(self.node(BRANCH, 0, &children[start(branch)..start(branch + 1)])?);
            }
        }
        let sequence = [0; 8];
        Ok([&level[0].value[..], &sequence].concat())
    }

    /// Writes a branch or a leaf. Returns the row for its parent: its first key and its page number.
    fn node(&mut self, kind: u16, flags: u32, rows: &[Row]) -> io::Result<Row> {
        let mut elements = Vec::new();
        let mut data = Vec::new();
        for (index, Row { key, value }) in rows.iter().enumerate() {
            let offset = ((rows.len() - index) * ELEMENT_BYTES + data.len()) as u32;
            data.put_slice(key);
            if kind == BRANCH {
                elements.extend([offset, key.len() as u32].map(u32::to_le_bytes).concat());
                elements.put_slice(value);
            } else {
                let fields = [flags, offset, key.len() as u32, value.len() as u32];
                elements.extend(fields.map(u32::to_le_bytes).concat());
                data.put_slice(value);
            }
        }
        let number = self.next_page.to_le_bytes().to_vec();
        self.page(kind, rows.len() as u16, &[elements, data].concat())?;
        Ok(Row::new(rows.first().map_or(&[][..], |row| &row.key), number))
    }

    fn page(&mut self, kind: u16, elements: u16, body: &[u8]) -> io::Result<()> {
        let pages = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
        let mut page = vec![0; pages * PAGE_BYTES];
        let mut rest = &mut page[..];
        rest.put_u64_le(self.next_page);
        rest.put_u16_le(kind);
        rest.put_u16_le(elements);
        rest.put_u32_le(pages as u32 - 1);
        rest.put_slice(body);
        self.file.write_all_at(&page, self.next_page * PAGE_BYTES as u64)?;
        self.next_page += pages as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file whose bucket has a leaf for each row.
    fn file_with(leaves: u8) -> File {
        let file = tempfile::tempfile().unwrap();
        let mut writer = Writer::new(&file);
        let rows = (0..leaves).map(|key| Ok(Row::new([key], vec![key; LEAF_BYTES])));
        writer.bucket("rows", rows).unwrap();
        writer.finish().unwrap();
        file
    }

    fn keys(file: &File) -> io::Result<Vec<u8>> {
        let mut cursor = Cursor::open(file, "rows")?.ok_or_else(|| damaged("no bucket"))?;
        let mut keys = Vec::new();
        while let Some(row) = cursor.next()? {
            keys.extend(row.key.first());
            assert!(keys.len() < 100_000, "the cursor goes round in circles");
        }
        Ok(keys)
    }

    fn page_offsets(file: &File) -> impl Iterator<Item = u64> {
        (0..file.metadata().unwrap().len()).step_by(PAGE_BYTES)
    }

    fn branch_offsets(file: &File) -> impl Iterator<Item = u64> {
        page_offsets(file).filter(|page| read_at(file, page + 8, 2).unwrap().get_u16_le() == BRANCH)
    }

    #[test]
    fn trees_of_any_height_keep_their_order_and_no_branch_has_only_one_child() {
        for leaves in [0, 1, 2, 100, 101, 201] {
            let file = file_with(leaves);
            assert_eq!(keys(&file).unwrap(), Vec::from_iter(0..leaves));
            for branch in branch_offsets(&file) {
                assert!(read_at(&file, branch + 10, 2).unwrap().get_u16_le() >= 2);
            }
        }
    }

    #[test]
    fn a_branch_that_leads_to_itself_is_an_error() {
        let file = file_with(2);
        let branch = branch_offsets(&file).next().unwrap();
        let second_child = branch + (HEADER_BYTES + ELEMENT_BYTES + 8) as u64;
        file.write_all_at(&read_at(&file, branch, 8).unwrap(), second_child).unwrap();
        assert_eq!(keys(&file).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn no_damage_to_a_header_or_an_element_causes_a_panic() {
        let file = file_with(2);
        for offset in page_offsets(&file).flat_map(|page| page..page + 80) {
            let original = read_at(&file, offset, 1).unwrap();
            for byte in [0, 1, 0xFF] {
                file.write_all_at(&[byte], offset).unwrap();
                assert!(keys(&file).err().is_none_or(|it| it.kind() == io::ErrorKind::InvalidData));
            }
            file.write_all_at(&original, offset).unwrap();
        }
    }
}
