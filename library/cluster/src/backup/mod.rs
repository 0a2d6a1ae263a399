//! Backups, and what you can do with the directory of a stopped replica.
//!
//! [`Handle::write_backup`](crate::Handle::write_backup) backs up a running group. Load the file
//! with [`read()`] or [`restore()`] to get the initial state of a new group. If a group can no
//! longer run, [`inspect()`] tells you what each replica has, and [`recover()`] rebuilds the state
//! from their directories.

// `file` writes and reads backups, `header` and `abridged` say whose they are, `target` moves a new
// backup into place, `recover` rebuilds a state from the logs of stopped replicas, and `inspect`
// describes one such replica.

mod abridged;
pub(crate) mod file;
pub(crate) mod header;
pub(crate) mod inspect;
pub(crate) mod recover;
pub(crate) mod target;

pub use crate::storage::crash_marker::CommandPlace;
pub use file::{read, read_exactly, restore, verify, write};
pub use header::BackupInfo;
pub use inspect::{Inspection, has_data, inspect, list_groups};
pub use recover::{Recovered, Recovery, recover};

// Not part of the public API. The commands of kv and `little_raft_admin` use these.
#[doc(hidden)]
pub use {
    file::abridge_header, file::check_beginning, file::copy, file::is_of_a_group,
    little_raft_system::scratch, target::BackupTarget,
};
