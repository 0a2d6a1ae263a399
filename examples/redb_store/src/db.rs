use crate::texts::{Command, TEXTS, execute};
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Batch, Position, SnapshotWriter, Store, StoreResult};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use std::{io::Read, path::Path};

const POSITION: TableDefinition<(), &[u8]> = TableDefinition::new("position");

pub(crate) struct Db {
    pub(crate) database: Database,
}

impl Db {
    pub(crate) fn open(file: &Path) -> StoreResult<Db> {
        let database = Database::builder().set_cache_size(16 << 20).create(file)?;
        let changes = database.begin_write()?;
        drop((changes.open_table(TEXTS)?, changes.open_table(POSITION)?));
        changes.commit()?;
        Ok(Db { database })
    }
}

impl Store for Db {
    type Command = Command;
    type Outcome = bool;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let mut changes = self.database.begin_write()?;
        let position = batch.for_each(|command, term| execute(&changes, command, term))?;
        changes.open_table(POSITION)?.insert((), position.to_bytes().as_slice())?;
        changes.set_durability(Durability::None)?;
        Ok(changes.commit()?)
    }

    fn sync(&mut self) -> StoreResult<()> {
        // In redb, even an empty commit makes all earlier ones durable.
        Ok(self.database.begin_write()?.commit()?)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        // Without two durable commits before it, an open view keeps redb from reusing any page.
        // See `testing/findings/redb-reader-blocks-page-reuse.sh`.
        self.database.begin_write()?.commit()?;
        self.database.begin_write()?.commit()?;
        let frozen = self.database.begin_read()?.open_table(TEXTS)?;
        Ok(SnapshotWriter::new(move |to| {
            for row in frozen.iter()? {
                let (key, text) = row?;
                rmp_serde::encode::write(to, &Some((key.value(), text.value())))?;
            }
            Ok(rmp_serde::encode::write(to, &None::<()>)?)
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut changes = self.database.begin_write()?;
        changes.delete_table(TEXTS)?;
        for count in 1_u64.. {
            let row: Option<(String, String)> = rmp_serde::from_read(&mut *from)?;
            let Some((key, text)) = row else { break };
            changes.open_table(TEXTS)?.insert(key.as_str(), text.as_str())?;
            if count % 10_000 == 0 {
                changes.commit()?;
                changes = self.database.begin_write()?;
            }
        }
        changes.open_table(TEXTS)?;
        Ok(changes.commit()?)
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        let table = self.database.begin_read()?.open_table(POSITION)?;
        Ok(table.get(())?.map(|bytes| Position::from_bytes(bytes.value())).transpose()?)
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        Ok(Some(Scan::of_snapshot(self.snapshot()?)))
    }
}
