//! The in-memory index of all keys: a persistent B+ tree.
//!
//! Readers work on clones of the store while the apply thread keeps writing, so cloning has to be
//! cheap. Clones share their nodes, and a write copies only the shared nodes on its path.
//!
//! We wrote our own because every range response includes `count`, the number of keys in the whole
//! range. Counting them one by one would make a paginated list quadratic. Here each branch knows
//! how many keys are under each child, so a key's rank, and with it a count, takes logarithmic
//! time. We found no persistent map on crates.io that offers ranks.

use std::ops::Range;
use std::slice;
use std::sync::Arc;

/// We split a node that has more keys or children than this. Nodes are small because a write may
/// have to copy one at each level. We never merge them, and only remove those that are empty.
const MAX_NODE: usize = 16;

/// A key. Its bytes are shared between the index, the history and the leases.
pub type Key = Arc<[u8]>;

/// An ordered map whose keys can also be addressed by rank, which is the number of smaller keys.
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
    /// Keys smaller than this belong to earlier children. The first child's separator is unused. We
    /// never keep a removed key here, because its memory would not count towards the quota.
    separator: Key,
    len: usize,
    node: Arc<Node<V>>,
}

/// An iterator over keys and their values, in order.
pub(crate) struct Iter<'a, V> {
    /// For each level above the leaf, the children that we have yet to visit.
    branches: Vec<slice::Iter<'a, Child<V>>>,
    leaf: slice::Iter<'a, (Key, V)>,
    remaining: usize,
}

/// The index of the child that `key` belongs to.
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

    /// An iterator over just `key`, which is empty if it does not exist.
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

    /// The number of keys smaller than `key`, which need not exist.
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

    /// Iterates over the keys with these `ranks`, stopping early at the end of the index.
    pub(crate) fn iter(&self, ranks: Range<usize>) -> Iter<'_, V> {
        let remaining = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut iter = Iter { branches: Vec::new(), leaf: [].iter(), remaining };
        if remaining > 0 {
            iter.descend(&self.root, ranks.start);
        }
        iter
    }

    /// Inserts or replaces a key, and returns its previous value.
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

    /// The smallest key. Only the root can be empty, so this is safe to call on any other node.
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

    /// If this node is too large, splits off its second half and returns it.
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

    /// Removes the keys with these `ranks`, which must leave at least one.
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
    /// Descends to the key that has `rank` within `node`.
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
