//! Reads the constants in a configuration of TLC, so that a specification and its twin share their
//! bounds.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::str::FromStr;

/// The lines of the form `Name = value` in a `.cfg` file.
///
/// The files are our own, so the methods panic if a constant is missing or malformed.
#[derive(Debug)]
pub struct Constants<'a> {
    values: BTreeMap<&'a str, &'a str>,
}

impl<'a> Constants<'a> {
    /// Finds the constants in the text of a file.
    pub fn parse(text: &'a str) -> Constants<'a> {
        let assignments = text.lines().filter_map(|line| line.split_once('='));
        Constants { values: assignments.map(|(name, value)| (name.trim(), value.trim())).collect() }
    }

    /// The value of a constant such as `2`.
    pub fn value<T: FromStr<Err: Debug>>(&self, name: &str) -> T {
        self.values[name].parse().expect(name)
    }

    /// The elements of a constant such as `{1, 2}`.
    pub fn set<T: FromStr<Err: Debug>>(&self, name: &str) -> Vec<T> {
        let elements = self.values[name].split(['{', ',', ' ', '}']).filter(|it| !it.is_empty());
        elements.map(|element| element.parse().expect(name)).collect()
    }
}
