//! Tests that concern the repository as a whole rather than one package. The programs in the README
//! run as doctests of this crate, and `tests` checks the documents and which module may import
//! which.

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
