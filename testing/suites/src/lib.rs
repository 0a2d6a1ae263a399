//! The test suites that are too large or too slow for the packages that they test, and the tests of
//! the repository as a whole. The programs in the README run as doctests of this crate.
//!
//! Cargo optimizes a package's tests along with the package, so the tests of the simulators are here
//! too. `src/bin` has the programs that tests and scripts run.

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
