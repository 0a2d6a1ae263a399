//! What the host replicates: a list of numbers, as a `State` or as a store that keeps its position.

use crate::input::encoded;
use little_raft_cluster::storage::write_atomically;
use little_raft_cluster::store::outdated;
use little_raft_cluster::{Batch, Position, SnapshotWriter, State, Store, StoreResult};
use little_raft_codec::{decode, digest, encode};
use little_raft_system::files;
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};
use std::path::Path;

const STORE: &str = "/srv/store";

pub(crate) trait Subject: Store<Command = u64, Outcome = ()> + Sized {
    fn open() -> Self;
    fn numbers(&self) -> Vec<u64>;
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct List {
    pub(crate) numbers: Vec<u64>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Database {
    list: List,
    position: Option<Position>,
}

impl State for List {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, number: u64) {
        self.numbers.push(number);
    }
}

impl Subject for List {
    fn open() -> List {
        List::default()
    }

    fn numbers(&self) -> Vec<u64> {
        self.numbers.clone()
    }
}

impl Store for Database {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|number, _| {
            self.list.numbers.push(number);
            Ok(())
        })?;
        self.position = Some(position);
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let bytes = encode(&self.list)?;
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        self.list = decode(&bytes, &[]).map_err(outdated)?;
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.position)
    }

    fn sync(&mut self) -> StoreResult<()> {
        let mut bytes = encoded(self);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        Ok(write_atomically(Path::new(STORE), |file, _| file.write_all(&bytes))?)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok(Some(digest(&self.list)?))
    }
}

impl Subject for Database {
    /// A store whose file is damaged begins empty.
    fn open() -> Database {
        let bytes = files().read(Path::new(STORE)).unwrap_or_default();
        let Some((content, checksum)) = bytes.split_last_chunk() else {
            return Database::default();
        };
        if crc32fast::hash(content).to_le_bytes() != *checksum {
            return Database::default();
        }
        postcard::from_bytes(content).unwrap_or_default()
    }

    fn numbers(&self) -> Vec<u64> {
        self.list.numbers()
    }
}
