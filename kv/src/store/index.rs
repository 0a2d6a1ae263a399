//! The index of all keys, in order and in memory: a B+ tree whose clones share their nodes.
//!
//! Requests read from clones of the store while the apply thread goes on writing, so each batch of
//! writes copies the path to every key that it changes. The layout keeps that cheap. A node packs
//! its keys into one buffer, which its copies share unless a key is added or removed. So updating a
//! key copies a few small arrays, and searching for one does not chase a pointer per comparison.
//!
//! Each branch knows the [`Totals`] of its children. That gives us the rank of a key, the `count`
//! of a range, and the size of everything that a range deletion removes, all in logarithmic time.
//! The persistent maps on crates.io cannot do that, which is why we have our own.

use crate::store::Sequence;
use crate::store::digest::{Digest, hash};
use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::{AddAssign, Range, SubAssign};
use std::slice;
use std::sync::Arc;

/// A leaf with more keys than this is split. Nodes are never merged, only removed when empty.
const MAX_LEAF: usize = 32;
/// The same for a branch and its children. It is smaller, because copying a branch has to touch the
/// reference count of each child.
const MAX_BRANCH: usize = 16;

/// What the index knows about a key. [`Store::value`](super::Store::value) reads the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The revision that created the key.
    pub created: i64,
    /// The revision of the last put.
    pub modified: i64,
    /// The number of puts since the key was created, including the first.
    pub version: i64,
    /// The ID of the lease that the key is attached to, or 0 for none.
    pub lease: i64,
    /// The length of the value, in bytes.
    pub value_bytes: usize,
    /// The CRC-32 of the value, as it was in the command that put it.
    pub(super) value_checksum: u32,
    /// The sequence number under which the value is stored. Loading a snapshot renumbers old
    /// values, so this can differ between nodes.
    pub(super) value_id: Sequence,
}

impl Entry {
    /// Hashes this entry and its key for the digest. All nodes get the same result.
    pub(super) fn hash(&self, key: &[u8]) -> Digest {
        let Entry { created, modified, version, lease, value_bytes, value_checksum, .. } = *self;
        hash(key, [created, modified, version, lease, value_bytes as i64, value_checksum.into()])
    }
}

/// A single key, or the keys from `start` up to but not including `end`, in etcd's encoding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span<'a> {
    pub(crate) start: &'a [u8],
    /// Empty for a single key. A single zero byte means that there is no upper bound.
    pub(crate) end: &'a [u8],
}

impl<'a> Span<'a> {
    pub(crate) const ALL: Span<'static> = Span { start: &[], end: &[0] };

    pub(crate) fn new(start: &'a [u8], end: &'a [u8]) -> Span<'a> {
        Span { start, end }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.start,
            [0] => key >= self.start,
            end => key >= self.start && key < end,
        }
    }

    /// The ranks of the keys in this range.
    pub(crate) fn ranks(self, keys: &Keys) -> Range<usize> {
        let start = keys.rank(self.start);
        match self.end {
            [] => start..start + usize::from(keys.get(self.start).is_some()),
            [0] => start..keys.len(),
            end => start..keys.rank(end).max(start),
        }
    }

    /// The keys in this range, in order.
    pub(crate) fn of(self, keys: &Keys) -> Iter<'_> {
        if self.end.is_empty() { keys.find(self.start) } else { keys.iter(self.ranks(keys)) }
    }
}

/// An ordered map from keys to their entries. The rank of a key is the number of smaller keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    root: Subtree,
}

/// Sums over a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) keys: usize,
    /// How many of the keys belong to a lease.
    pub(super) leased: usize,
    pub(super) key_bytes: u64,
    pub(super) value_bytes: u64,
    pub(super) digest: Digest,
}

#[derive(Clone, Debug, Default)]
struct Subtree {
    totals: Totals,
    node: Arc<Node>,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf {
        keys: Arc<PackedKeys>,
        entries: Vec<Entry>,
    },
    Branch {
        /// The smallest key of each child but the first. We keep them exact, because the memory of
        /// a deleted key that lived on here would count towards no quota.
        separators: Arc<PackedKeys>,
        children: Vec<Subtree>,
    },
}

/// A sorted list of keys in one buffer.
#[derive(Clone, Debug, Default)]
struct PackedKeys {
    bytes: Vec<u8>,
    /// Where each key ends in `bytes`.
    ends: Vec<u32>,
}

/// Keys with their entries, in order.
pub(crate) struct Iter<'a> {
    /// For each level above the leaf, the children that we have not visited yet.
    branches: Vec<slice::Iter<'a, Subtree>>,
    keys: &'a PackedKeys,
    entries: &'a [Entry],
    /// The position of the next key in the leaf.
    position: usize,
    remaining: usize,
}

static NO_KEYS: PackedKeys = PackedKeys { bytes: Vec::new(), ends: Vec::new() };

impl Totals {
    fn of(key: &[u8], entry: &Entry) -> Totals {
        Totals {
            keys: 1,
            leased: usize::from(entry.lease != 0),
            key_bytes: key.len() as u64,
            value_bytes: entry.value_bytes as u64,
            digest: entry.hash(key),
        }
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Totals) {
        self.keys += other.keys;
        self.leased += other.leased;
        self.key_bytes += other.key_bytes;
        self.value_bytes += other.value_bytes;
        self.digest.add(other.digest);
    }
}

impl SubAssign for Totals {
    fn sub_assign(&mut self, other: Totals) {
        self.keys -= other.keys;
        self.leased -= other.leased;
        self.key_bytes -= other.key_bytes;
        self.value_bytes -= other.value_bytes;
        self.digest.remove(other.digest);
    }
}

impl Sum for Totals {
    fn sum<I: Iterator<Item = Totals>>(parts: I) -> Totals {
        let mut sum = Totals::default();
        parts.for_each(|part| sum += part);
        sum
    }
}

impl PackedKeys {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, position: usize) -> usize {
        position.checked_sub(1).map_or(0, |previous| self.ends[previous] as usize)
    }

    fn get(&self, position: usize) -> &[u8] {
        &self.bytes[self.start(position)..self.ends[position] as usize]
    }

    /// Like `slice::binary_search`.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// If these are separators: the position of the child to which `key` belongs.
    fn child_for(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|gap| gap, |found| found + 1)
    }

    /// A copy in which `key` takes the place of the keys at these positions. It has no spare
    /// capacity, which would add up over a million keys.
    fn replacing(&self, positions: Range<usize>, key: Option<&[u8]>) -> Arc<PackedKeys> {
        let before = &self.bytes[..self.start(positions.start)];
        let after = &self.bytes[self.start(positions.end)..];
        let bytes = [before, key.unwrap_or_default(), after].concat();
        let mut ends = Vec::with_capacity(self.len() - positions.len() + key.iter().len());
        ends.extend(&self.ends[..positions.start]);
        ends.extend(key.map(|key| (before.len() + key.len()) as u32));
        let moved = |end: &u32| end + bytes.len() as u32 - self.bytes.len() as u32;
        ends.extend(self.ends[positions.end..].iter().map(moved));
        Arc::new(PackedKeys { bytes, ends })
    }

    fn without(&self, positions: Range<usize>) -> Arc<PackedKeys> {
        self.replacing(positions, None)
    }

    fn with(&self, position: usize, key: &[u8]) -> Arc<PackedKeys> {
        self.replacing(position..position, Some(key))
    }
}

impl Keys {
    pub(crate) fn len(&self) -> usize {
        self.root.totals.keys
    }

    pub(super) fn totals(&self) -> Totals {
        self.root.totals
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.find(key).next().map(|(_, entry)| entry)
    }

    /// An iterator over this one key, which is empty if the key does not exist.
    pub(crate) fn find(&self, key: &[u8]) -> Iter<'_> {
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Branch { separators, children } => {
                    node = &children[separators.child_for(key)].node;
                }
                Node::Leaf { keys, entries } => {
                    let Ok(position) = keys.search(key) else { return Iter::empty() };
                    return Iter { branches: Vec::new(), keys, entries, position, remaining: 1 };
                }
            }
        }
    }

    /// The number of keys that are smaller than `key`, which need not exist.
    pub(crate) fn rank(&self, key: &[u8]) -> usize {
        let mut rank = 0;
        let mut node = &*self.root.node;
        loop {
            match node {
                Node::Branch { separators, children } => {
                    let (before, rest) = children.split_at(separators.child_for(key));
                    rank += before.iter().map(|child| child.totals.keys).sum::<usize>();
                    node = &rest[0].node;
                }
                Node::Leaf { keys, .. } => {
                    let (Ok(position) | Err(position)) = keys.search(key);
                    return rank + position;
                }
            }
        }
    }

    /// The keys with these ranks, as far as they exist.
    pub(crate) fn iter(&self, ranks: Range<usize>) -> Iter<'_> {
        let remaining = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut iter = Iter { remaining, ..Iter::empty() };
        if remaining > 0 {
            iter.descend(&self.root.node, ranks.start);
        }
        iter
    }

    /// Visits the keys with these ranks that belong to a lease, without looking at most others.
    pub(super) fn visit_leased(&self, ranks: Range<usize>, mut visit: impl FnMut(&[u8], &Entry)) {
        self.root.visit_leased(ranks, &mut visit);
    }

    /// Returns the entry that the key had before.
    pub(crate) fn insert(&mut self, key: &[u8], entry: Entry) -> Option<Entry> {
        let replaced = self.root.insert(key, entry, Totals::of(key, &entry));
        let totals = self.totals();
        if let Some(right) = self.root.split() {
            let separators = NO_KEYS.with(0, right.node.first_key());
            let children = vec![self.root.clone(), right];
            self.root = Subtree { totals, node: Arc::new(Node::Branch { separators, children }) };
        }
        replaced.map(|it| it.entry)
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        if self.get(key).is_some() {
            let rank = self.rank(key);
            self.remove_ranks(rank..rank + 1);
        }
    }

    /// Removes the keys with these ranks, which must exist.
    pub(crate) fn remove_ranks(&mut self, ranks: Range<usize>) {
        if ranks.len() == self.len() {
            *self = Keys::default();
        } else if !ranks.is_empty() {
            self.root.remove(ranks);
        }
    }

    /// A map with only the keys of these ranks, which must exist. It shares their nodes with this
    /// one, so this takes logarithmic time however many there are.
    pub(super) fn slice(&self, ranks: Range<usize>) -> Keys {
        let mut slice = self.clone();
        slice.remove_ranks(ranks.end..self.len());
        slice.remove_ranks(0..ranks.start);
        slice
    }
}

/// An entry that an insertion has replaced.
struct Replaced {
    entry: Entry,
    totals: Totals,
}

/// Helps to split a range of ranks among the children of a branch, from left to right. Returns the
/// part of `ranks` that falls into `child`, and makes `ranks` relative to the next child. For a
/// child with 10 keys, `7..15` returns `7..10` and becomes `0..5`.
fn take_ranks(ranks: &mut Range<usize>, child: &Subtree) -> Range<usize> {
    let len = child.totals.keys;
    let own = ranks.start.min(len)..ranks.end.min(len);
    *ranks = ranks.start.saturating_sub(len)..ranks.end.saturating_sub(len);
    own
}

impl Subtree {
    fn visit_leased(&self, mut ranks: Range<usize>, visit: &mut impl FnMut(&[u8], &Entry)) {
        if self.totals.leased == 0 || ranks.is_empty() {
            return;
        }
        match &*self.node {
            Node::Leaf { keys, entries } => {
                for position in ranks.filter(|position| entries[*position].lease != 0) {
                    visit(keys.get(position), &entries[position]);
                }
            }
            Node::Branch { children, .. } => {
                for child in children {
                    child.visit_leased(take_ranks(&mut ranks, child), visit);
                }
            }
        }
    }

    /// `added` are the totals of the new entry, which every level needs.
    fn insert(&mut self, key: &[u8], entry: Entry, added: Totals) -> Option<Replaced> {
        let replaced = match Arc::make_mut(&mut self.node) {
            Node::Leaf { keys, entries } => match keys.search(key) {
                Ok(found) => {
                    let entry = std::mem::replace(&mut entries[found], entry);
                    Some(Replaced { entry, totals: Totals::of(key, &entry) })
                }
                Err(gap) => {
                    *keys = keys.with(gap, key);
                    entries.reserve_exact(1);
                    entries.insert(gap, entry);
                    None
                }
            },
            Node::Branch { separators, children } => {
                let position = separators.child_for(key);
                let replaced = children[position].insert(key, entry, added);
                if let Some(right) = children[position].split() {
                    *separators = separators.with(position, right.node.first_key());
                    children.insert(position + 1, right);
                }
                replaced
            }
        };
        self.totals += added;
        if let Some(replaced) = &replaced {
            self.totals -= replaced.totals;
        }
        replaced
    }

    /// Gives away the second half of a node that has become too large.
    fn split(&mut self) -> Option<Subtree> {
        let is_too_large = match &*self.node {
            Node::Leaf { entries, .. } => entries.len() > MAX_LEAF,
            Node::Branch { children, .. } => children.len() > MAX_BRANCH,
        };
        if !is_too_large {
            return None;
        }
        let right = match Arc::make_mut(&mut self.node) {
            Node::Leaf { keys, entries } => {
                let half = entries.len() / 2;
                let right =
                    Node::Leaf { keys: keys.without(0..half), entries: entries.split_off(half) };
                *keys = keys.without(half..keys.len());
                entries.shrink_to_fit();
                right
            }
            Node::Branch { separators, children } => {
                let half = children.len() / 2;
                let right = Node::Branch {
                    separators: separators.without(0..half),
                    children: children.split_off(half),
                };
                *separators = separators.without(half - 1..separators.len());
                right
            }
        };
        let totals = right.totals();
        self.totals -= totals;
        Some(Subtree { totals, node: Arc::new(right) })
    }

    /// Removes some of the keys, but not all. Returns their totals.
    fn remove(&mut self, mut ranks: Range<usize>) -> Totals {
        let mut removed = Totals::default();
        match Arc::make_mut(&mut self.node) {
            Node::Leaf { keys, entries } => {
                for (position, entry) in ranks.clone().zip(entries.drain(ranks.clone())) {
                    removed += Totals::of(keys.get(position), &entry);
                }
                entries.shrink_to_fit();
                *keys = keys.without(ranks);
            }
            Node::Branch { separators, children } => {
                let mut has_lost_a_first_key = false;
                children.retain_mut(|child| {
                    let own = take_ranks(&mut ranks, child);
                    has_lost_a_first_key |= own.contains(&0);
                    if own.len() == child.totals.keys {
                        removed += child.totals;
                        return false;
                    }
                    if !own.is_empty() {
                        removed += child.remove(own);
                    }
                    true
                });
                if has_lost_a_first_key {
                    *separators = separators_of(children);
                }
            }
        }
        self.totals -= removed;
        removed
    }
}

fn separators_of(children: &[Subtree]) -> Arc<PackedKeys> {
    let mut separators = PackedKeys::default();
    for child in &children[1..] {
        separators.bytes.extend_from_slice(child.node.first_key());
        separators.ends.push(separators.bytes.len() as u32);
    }
    separators.bytes.shrink_to_fit();
    Arc::new(separators)
}

impl Default for Node {
    fn default() -> Node {
        Node::Leaf { keys: Arc::default(), entries: Vec::new() }
    }
}

impl Node {
    fn totals(&self) -> Totals {
        match self {
            Node::Leaf { keys, entries } => {
                (0..keys.len()).map(|it| Totals::of(keys.get(it), &entries[it])).sum()
            }
            Node::Branch { children, .. } => children.iter().map(|child| child.totals).sum(),
        }
    }

    /// The smallest key. Every node has one, except for the root of an empty map.
    fn first_key(&self) -> &[u8] {
        match self {
            Node::Leaf { keys, .. } => keys.get(0),
            Node::Branch { children, .. } => children[0].node.first_key(),
        }
    }
}

impl<'a> Iter<'a> {
    fn empty() -> Iter<'a> {
        Iter { branches: Vec::new(), keys: &NO_KEYS, entries: &[], position: 0, remaining: 0 }
    }

    /// Goes down to the key that has this rank within `node`.
    fn descend(&mut self, mut node: &'a Node, mut rank: usize) {
        loop {
            match node {
                Node::Leaf { keys, entries } => {
                    self.keys = keys;
                    self.entries = entries;
                    self.position = rank;
                    return;
                }
                Node::Branch { children, .. } => {
                    let mut position = 0;
                    while children[position].totals.keys <= rank {
                        rank -= children[position].totals.keys;
                        position += 1;
                    }
                    self.branches.push(children[position + 1..].iter());
                    node = &children[position].node;
                }
            }
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], &'a Entry);

    fn next(&mut self) -> Option<(&'a [u8], &'a Entry)> {
        self.remaining = self.remaining.checked_sub(1)?;
        loop {
            if let Some(entry) = self.entries.get(self.position) {
                let key = self.keys.get(self.position);
                self.position += 1;
                return Some((key, entry));
            }
            match self.branches.last_mut()?.next() {
                Some(child) => self.descend(&child.node, 0),
                None => drop(self.branches.pop()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeMap;

    fn assert_exact_totals_and_separators(tree: &Subtree) {
        assert_eq!(tree.totals, tree.node.totals());
        if let Node::Branch { separators, children } = &*tree.node {
            let expected = separators_of(children);
            assert_eq!(separators.bytes, expected.bytes);
            assert_eq!(separators.ends, expected.ends);
            children.iter().for_each(assert_exact_totals_and_separators);
        }
    }

    fn pairs<'a>(
        keys: impl Iterator<Item = (&'a Vec<u8>, &'a Entry)>,
    ) -> impl Iterator<Item = (&'a [u8], &'a Entry)> {
        keys.map(|(key, entry)| (&key[..], entry))
    }

    #[test]
    fn it_behaves_like_an_ordered_map_and_its_clones_do_not_change() {
        let mut random = StdRng::seed_from_u64(1);
        let mut index = Keys::default();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();
        for step in 0..30_000 {
            let key = random.random_range(0..3000).to_string().into_bytes();
            let rank = index.rank(&key);
            assert_eq!(index.get(&key), map.get(&key));
            if step % 100 == 0 {
                assert_eq!(rank, map.range(..key.clone()).count());
                let slice = index.slice(rank..index.len().min(rank + 400));
                assert!(slice.iter(0..400).eq(pairs(map.range(key.clone()..).take(400))));
                assert!(index.iter(rank..rank + 400).eq(slice.iter(0..400)));
                let mut leased = Vec::new();
                index.visit_leased(rank..rank + slice.len(), |key, _| leased.push(key.to_vec()));
                let expected = slice.iter(0..400).filter(|(_, entry)| entry.lease != 0);
                assert!(expected.map(|(key, _)| key).eq(&leased));
                assert_exact_totals_and_separators(&slice.root);
                assert_exact_totals_and_separators(&index.root);
                clones.push((index.clone(), map.clone()));
            }
            if step % 2000 == 1999 {
                // Now and then, nothing is left.
                let start = if step % 3 == 0 { 0 } else { rank };
                let end = random.random_range(start..=2 * map.len()).min(map.len());
                index.remove_ranks(start..end);
                let doomed: Vec<_> = map.keys().take(end).skip(start).cloned().collect();
                map.retain(|key, _| doomed.binary_search(key).is_err());
            } else if random.random_ratio(1, 4) {
                index.remove(&key);
                map.remove(&key);
            } else {
                let entry = Entry { value_bytes: step, lease: step as i64 % 2, ..Entry::default() };
                assert_eq!(index.insert(&key, entry), map.insert(key, entry));
            }
            assert_eq!(index.len(), map.len());
        }
        for (index, map) in &clones {
            assert!(index.iter(0..usize::MAX).eq(pairs(map.iter())));
        }
    }
}
