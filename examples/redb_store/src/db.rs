use crate::texts::{Command, TEXTS, execute};
use little_raft_cluster::{Position, SnapshotWriter, Store, StoreResult, Term};
use redb::{Database, Durability, ReadableDatabase, ReadableTable};
use redb::{TableDefinition, WriteTransaction};
use std::{io::Read, path::Path};

const POSITION: TableDefinition<(), &[u8]> = TableDefinition::new("position");

pub(crate) struct Db {
    changes: Option<WriteTransaction>,
    pub(crate) database: Database,
}

impl Db {
    pub(crate) fn open(file: &Path) -> StoreResult<Db> {
        let database = Database::builder().set_cache_size(16 << 20).create(file)?;
        let changes = database.begin_write()?;
        drop((changes.open_table(TEXTS)?, changes.open_table(POSITION)?));
        changes.commit()?;
        Ok(Db { changes: None, database })
    }

    fn take_changes(&mut self) -> StoreResult<WriteTransaction> {
        Ok(self.changes.take().map_or_else(|| self.database.begin_write(), Ok)?)
    }
}

impl Store for Db {
    type Command = Command;
    type Outcome = bool;

    fn apply(&mut self, command: Command, term: Term) -> StoreResult<bool> {
        let changes = self.take_changes()?;
        execute(self.changes.insert(changes), command, term)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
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
        let mut changes = self.take_changes()?;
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

    fn commit(&mut self, position: Position, sync: bool) -> StoreResult<()> {
        let mut changes = self.take_changes()?;
        changes.open_table(POSITION)?.insert((), position.to_bytes().as_slice())?;
        changes.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        Ok(changes.commit()?)
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        let table = self.database.begin_read()?.open_table(POSITION)?;
        Ok(table.get(())?.map(|bytes| Position::from_bytes(bytes.value())).transpose()?)
    }
}
