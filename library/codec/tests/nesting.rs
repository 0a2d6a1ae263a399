//! The limits on nesting that `docs/limits.md` states.

use little_raft_codec::{encode, encode_compact};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
enum Tree {
    Leaf,
    Newtype(Box<Tree>),
    Tuple(Box<Tree>, u8),
    Struct { inner: Box<Tree> },
    Optional(Option<Box<Tree>>),
    List(Vec<Tree>),
    Keys(BTreeMap<Tree, u8>),
    Values(BTreeMap<u8, Tree>),
    Wrapped(Box<Wrapper>),
}

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Wrapper {
    inner: Tree,
}

/// Wraps a tree in one or two more levels.
type Wrap = fn(Tree) -> Tree;

const WRAPS: [(usize, Wrap); 8] = [
    (1, |tree| Tree::Newtype(tree.into())),
    (1, |tree| Tree::Tuple(tree.into(), 0)),
    (1, |tree| Tree::Struct { inner: tree.into() }),
    (2, |tree| Tree::Optional(Some(tree.into()))),
    (2, |tree| Tree::List(vec![tree])),
    (2, |tree| Tree::Keys([(tree, 0)].into())),
    (2, |tree| Tree::Values([(0, tree)].into())),
    (2, |inner| Tree::Wrapped(Wrapper { inner }.into())),
];

fn tree(levels: usize, (step, wrap): (usize, Wrap)) -> Tree {
    let innermost = if levels % step == 1 { Tree::Tuple(Tree::Leaf.into(), 0) } else { Tree::Leaf };
    (0..levels / step).fold(innermost, |tree, _| wrap(tree))
}

#[test]
fn a_value_may_have_127_levels() {
    let fits = |levels, wrap| {
        let tree = tree(levels, wrap);
        assert_eq!(encode(&tree).is_ok(), encode_compact(&tree).is_ok());
        encode(&tree).is_ok()
    };
    assert!(WRAPS.into_iter().all(|wrap| fits(127, wrap)));
    assert!(!WRAPS.into_iter().all(|wrap| fits(128, wrap)));
    assert!(!WRAPS.into_iter().any(|wrap| fits(129, wrap)));
}

#[test]
fn a_value_that_needs_ron_may_have_42_levels() {
    /// The outermost level, which costs RON as much as any level can.
    #[derive(Serialize, Deserialize)]
    enum NeedsRon {
        Because(Option<Option<u8>>, Tree),
    }

    let fits = |levels: usize, wrap| {
        encode(&NeedsRon::Because(Some(None), tree(levels - 1, wrap))).is_ok()
    };
    assert!(WRAPS.into_iter().all(|wrap| fits(42, wrap)));
    assert!(!WRAPS.into_iter().all(|wrap| fits(43, wrap)));
}
