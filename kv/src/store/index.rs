//! All keys, in order and in memory: a B+ tree whose clones share their nodes.
//!
//! Each branch knows how many keys its children have. So the rank of a key, and with it the `count`
//! of a range, takes logarithmic time. The persistent maps on crates.io cannot tell ranks.

use std::ops::Range;
use std::slice;
use std::sync::Arc;

/// A node with more keys or children than this is split. Nodes are never merged, only removed.
const MAX_NODE: usize = 16;

/// A key.
pub type Key = Arc<[u8]>;

/// An ordered map from keys. The rank of a key is the number of smaller ones.
#[derive(Clone, Debug)]
pub(crate) struct Index<V> {
    root: Arc<Node<V>>,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Vec<(Key, V)>),
    Branch(Vec<Child<V>>),
}

#[derive(Clone, Debug)]
struct Child<V> {
    /// Smaller keys belong to earlier children. That of the first child means nothing. It is never
    /// a key that was removed, whose memory would count towards no quota.
    separator: Key,
    len: usize,
    node: Arc<Node<V>>,
}

/// Keys with their values, in order.
pub(crate) struct Iter<'a, V> {
    /// For each level above the leaf: the children that come later.
    branches: Vec<slice::Iter<'a, Child<V>>>,
    leaf: slice::Iter<'a, (Key, V)>,
    remaining: usize,
}

/// The position of the child to which a key belongs.
fn position<V>(children: &[Child<V>], key: &[u8]) -> usize {
    children[1..].partition_point(|child| *child.separator <= *key)
}

impl<V: Clone> Index<V> {
    pub(crate) fn new() -> Index<V> {
        Index { root: Arc::new(Node::Leaf(Vec::new())) }
    }

    pub(crate) fn len(&self) -> usize {
        self.root.len()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        self.find(key).next().map(|(_, value)| value)
    }

    /// This one key, if it exists.
    pub(crate) fn find(&self, key: &[u8]) -> Iter<'_, V> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => node = &children[position(children, key)].node,
                Node::Leaf(entries) => {
                    let found = entries.binary_search_by(|(own, _)| own[..].cmp(key));
                    let leaf = found.map_or(&[][..], |found| &entries[found..=found]).iter();
                    return Iter { branches: Vec::new(), remaining: leaf.len(), leaf };
                }
            }
        }
    }

    /// The number of keys that are smaller than this one, which need not exist.
    pub(crate) fn rank(&self, key: &[u8]) -> usize {
        let mut rank = 0;
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => {
                    let (before, rest) = children.split_at(position(children, key));
                    rank += before.iter().map(|child| child.len).sum::<usize>();
                    node = &rest[0].node;
                }
                Node::Leaf(entries) => {
                    return rank + entries.partition_point(|(own, _)| own[..] < *key);
                }
            }
        }
    }

    /// The keys with these ranks, as far as they exist.
    pub(crate) fn iter(&self, ranks: Range<usize>) -> Iter<'_, V> {
        let remaining = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut iter = Iter { branches: Vec::new(), leaf: [].iter(), remaining };
        if remaining > 0 {
            iter.descend(&self.root, ranks.start);
        }
        iter
    }

    /// Returns the value that the key had.
    pub(crate) fn insert(&mut self, key: Key, value: V) -> Option<V> {
        let root = Arc::make_mut(&mut self.root);
        let old = root.insert(key, value);
        if let Some(right) = root.split() {
            let left =
                Child { separator: Key::default(), len: root.len(), node: self.root.clone() };
            self.root = Arc::new(Node::Branch(vec![left, right]));
        }
        old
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
            *self = Index::new();
        } else if !ranks.is_empty() {
            Arc::make_mut(&mut self.root).remove(ranks);
        }
    }
}

impl<V: Clone> Node<V> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Branch(children) => children.iter().map(|child| child.len).sum(),
        }
    }

    /// The smallest key. Only the root can be without one.
    fn first_key(&self) -> &Key {
        match self {
            Node::Leaf(entries) => {
                let (key, _) = &entries[0];
                key
            }
            Node::Branch(children) => children[0].node.first_key(),
        }
    }

    fn insert(&mut self, key: Key, value: V) -> Option<V> {
        match self {
            Node::Leaf(entries) => match entries.binary_search_by(|(own, _)| own.cmp(&key)) {
                Ok(found) => {
                    let (_, old) = &mut entries[found];
                    Some(std::mem::replace(old, value))
                }
                Err(gap) => {
                    entries.reserve_exact(1);
                    entries.insert(gap, (key, value));
                    None
                }
            },
            Node::Branch(children) => {
                let position = position(children, &key);
                let child = &mut children[position];
                let node = Arc::make_mut(&mut child.node);
                let old = node.insert(key, value);
                child.len += usize::from(old.is_none());
                if let Some(right) = node.split() {
                    child.len -= right.len;
                    children.insert(position + 1, right);
                }
                old
            }
        }
    }

    /// Gives away its second half, if it is too large.
    fn split(&mut self) -> Option<Child<V>> {
        let (separator, node) = match self {
            Node::Leaf(entries) if entries.len() > MAX_NODE => {
                let right = entries.split_off(MAX_NODE / 2);
                entries.shrink_to_fit();
                let (first, _) = &right[0];
                (first.clone(), Node::Leaf(right))
            }
            Node::Branch(children) if children.len() > MAX_NODE => {
                let right = children.split_off(MAX_NODE / 2);
                (right[0].separator.clone(), Node::Branch(right))
            }
            _ => return None,
        };
        Some(Child { separator, len: node.len(), node: Arc::new(node) })
    }

    /// Removes some of its keys, but not all.
    fn remove(&mut self, ranks: Range<usize>) {
        match self {
            Node::Leaf(entries) => {
                entries.drain(ranks);
                entries.shrink_to_fit();
            }
            Node::Branch(children) => {
                let mut before = 0;
                for child in children.iter_mut() {
                    let start = ranks.start.saturating_sub(before);
                    let own = start..ranks.end.saturating_sub(before).min(child.len);
                    before += child.len;
                    child.len -= own.len();
                    if child.len > 0 && !own.is_empty() {
                        Arc::make_mut(&mut child.node).remove(own);
                        child.separator = child.node.first_key().clone();
                    }
                }
                children.retain(|child| child.len > 0);
            }
        }
    }
}

impl<'a, V> Iter<'a, V> {
    /// Goes down to the key that has this rank within a node.
    fn descend(&mut self, mut node: &'a Node<V>, mut rank: usize) {
        loop {
            match node {
                Node::Leaf(entries) => return self.leaf = entries[rank..].iter(),
                Node::Branch(children) => {
                    let mut position = 0;
                    while children[position].len <= rank {
                        rank -= children[position].len;
                        position += 1;
                    }
                    self.branches.push(children[position + 1..].iter());
                    node = &children[position].node;
                }
            }
        }
    }
}

impl<'a, V> Iterator for Iter<'a, V> {
    type Item = (&'a Key, &'a V);

    fn next(&mut self) -> Option<(&'a Key, &'a V)> {
        self.remaining = self.remaining.checked_sub(1)?;
        loop {
            if let Some((key, value)) = self.leaf.next() {
                return Some((key, value));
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

    #[test]
    fn a_removed_key_does_not_live_on_as_a_separator() {
        let keys: Vec<Key> = (0..1000u16).map(|number| Key::from(number.to_be_bytes())).collect();
        let mut index = Index::new();
        for key in &keys {
            index.insert(key.clone(), ());
        }
        for key in keys.iter().step_by(2) {
            index.remove(key);
            assert_eq!(Arc::strong_count(key), 1);
        }
    }

    #[test]
    fn it_behaves_like_an_ordered_map_and_its_clones_do_not_change() {
        let mut random = StdRng::seed_from_u64(1);
        let mut index = Index::new();
        let mut map = BTreeMap::new();
        let mut clones = Vec::new();
        for step in 0..30_000 {
            let key = Key::from(random.random_range(0..3000u16).to_be_bytes());
            let rank = index.rank(&key);
            assert_eq!(index.get(&key), map.get(&key));
            if step % 100 == 0 {
                assert_eq!(rank, map.range(..key.clone()).count());
                assert!(index.iter(rank..rank + 40).eq(map.range(key.clone()..).take(40)));
                clones.push((index.clone(), map.clone()));
            }
            if step % 2000 == 1999 {
                // Now and then, nothing is left.
                let start = if step % 3 == 0 { 0 } else { rank };
                let end = random.random_range(start..=2 * map.len()).min(map.len());
                index.remove_ranks(start..end);
                let doomed: Vec<Key> = map.keys().take(end).skip(start).cloned().collect();
                map.retain(|key, _| doomed.binary_search(key).is_err());
            } else if random.random_ratio(1, 4) {
                index.remove(&key);
                map.remove(&key);
            } else {
                assert_eq!(index.insert(key.clone(), step), map.insert(key, step));
            }
            assert_eq!(index.len(), map.len());
        }
        for (index, map) in &clones {
            assert!(index.iter(0..usize::MAX).eq(map));
        }
    }
}
