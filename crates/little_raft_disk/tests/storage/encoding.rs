//! The limit on nesting covers every way in which a type can contain itself.

use little_raft_disk::encoding::{Error, MAX_DEPTH, decode, encode, round_trip};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Newtype(Box<Tree>),
    Tuple(u8, Box<Tree>),
    Struct { child: Box<Tree> },
    Optional(Option<Box<Tree>>),
    Wrapped(Wrapper),
    List(Vec<Tree>),
    Keys(BTreeMap<Tree, ()>),
    Values(BTreeMap<(), Tree>),
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Wrapper(Box<Tree>);

#[test]
fn each_kind_of_nesting_is_counted() {
    type Wrap = fn(Tree) -> Tree;
    // Each with the number of levels that it adds.
    let kinds: [(usize, Wrap); 8] = [
        (1, |tree| Tree::Newtype(tree.into())),
        (2, |tree| Tree::Tuple(7, tree.into())),
        (2, |tree| Tree::Struct { child: tree.into() }),
        (2, |tree| Tree::Optional(Some(tree.into()))),
        (2, |tree| Tree::Wrapped(Wrapper(tree.into()))),
        (2, |tree| Tree::List(vec![tree])),
        (2, |tree| Tree::Keys([(tree, ())].into())),
        (2, |tree| Tree::Values([((), tree)].into())),
    ];
    for (levels_each, wrap) in kinds {
        let nested = |times| (0..times).fold(Tree::Leaf, |tree, _| wrap(tree));
        let most = (MAX_DEPTH - 1) / levels_each;
        let (_, copy) = round_trip(&nested(most), MAX_DEPTH).unwrap();
        assert!(copy == nested(most), "{:?}", nested(1));
        let too_deep = round_trip(&nested(most + 1), MAX_DEPTH).err();
        assert_eq!(too_deep, Some(Error::TooDeep), "{:?}", nested(1));
        let far_too_deep = encode(&nested(2 * MAX_DEPTH + 1)).err();
        assert_eq!(far_too_deep, Some(Error::TooDeep), "{:?}", nested(1));
    }
}

#[test]
fn bytes_that_are_nested_a_million_times_do_not_overflow_the_stack() {
    assert_eq!(decode::<Tree>(&vec![1; 1_000_000], MAX_DEPTH), Err(Error::TooDeep));
}

#[test]
fn types_see_the_same_format_as_without_the_limit() {
    // An address is text in a human-readable format, and four bytes in postcard.
    let value = (Ipv4Addr::LOCALHOST, u128::MAX, -1.5f32, 'é', "text".to_string());
    let (bytes, copy) = round_trip(&value, MAX_DEPTH).unwrap();
    assert_eq!(copy, value);
    assert_eq!(bytes, postcard::to_stdvec(&value).unwrap());
}

#[test]
fn a_value_that_skips_a_field_is_not_encoded() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Note {
        #[serde(skip_serializing_if = "Option::is_none")]
        priority: Option<u8>,
        text: Vec<u8>,
    }

    assert_eq!(encode(&Note { priority: None, text: Vec::new() }), Err(Error::Unreadable));
    assert!(round_trip(&Note { priority: Some(1), text: Vec::new() }, MAX_DEPTH).is_ok());
}
