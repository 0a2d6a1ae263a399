//! The command line of `baseline`, `raft-rs` and `traits`:
//!
//! `PROGRAM DIR ID COMPACTION_INTERVAL CONTROL_ADDRESS ADDRESS ADDRESS ADDRESS`

use crate::Result;
use std::env;
use std::path::PathBuf;

/// The IDs of the three processes.
pub const MEMBERS: [usize; 3] = [1, 2, 3];

pub struct Arguments {
    /// Where this process keeps its data. The directory does not exist yet.
    pub dir: PathBuf,
    pub id: usize,
    /// The number of writes from one compaction of the log to the next.
    pub compaction_interval: usize,
    pub control_address: String,
    addresses: [String; 3],
}

impl Arguments {
    pub fn parse() -> Result<Arguments> {
        let arguments = Vec::from_iter(env::args().skip(1));
        let Ok([dir, id, interval, control_address, addresses @ ..]) =
            <[String; 7]>::try_from(arguments)
        else {
            return Err("this program is started by `served`".into());
        };
        Ok(Arguments {
            dir: dir.into(),
            id: id.parse()?,
            compaction_interval: interval.parse()?,
            control_address,
            addresses,
        })
    }

    /// Where the other processes reach the one with this ID.
    pub fn address_of(&self, id: usize) -> &str {
        &self.addresses[id - 1]
    }
}
