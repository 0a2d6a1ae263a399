//! Backups, and what you can do with the directory of a stopped replica.

pub(crate) mod file;
pub(crate) mod inspect;
pub(crate) mod recover;

pub use crate::storage::crash_marker::CommandPlace;
pub use file::{read, read_exactly, restore, verify, write};
pub use inspect::{Inspection, has_data, inspect, list_groups};
pub use recover::{Recovered, Recovery, recover};
