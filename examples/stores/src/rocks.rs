//! RocksDB, with a snapshot that borrows from its database.

use crate::texts::{Command, Texts, read_row, write_rows};
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Batch, Position, SnapshotWriter, Store, StoreResult};
use rocksdb::{ColumnFamily, IteratorMode, OptimisticTransactionDB, Options};
use std::{io::Read, path::Path, sync::Arc};

pub(crate) struct Rocks {
    db: Arc<OptimisticTransactionDB>,
}

impl Rocks {
    fn meta(&self) -> &ColumnFamily {
        self.db.cf_handle("meta").expect("`open` has created it")
    }
}

impl Texts for Rocks {
    fn open(dir: &Path) -> StoreResult<Rocks> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let db = OptimisticTransactionDB::open_cf(&options, dir, ["meta"])?;
        Ok(Rocks { db: Arc::new(db) })
    }

    fn get(&self, key: &str) -> StoreResult<Option<Vec<u8>>> {
        Ok(self.db.get(key)?)
    }
}

impl Store for Rocks {
    type Command = Command;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        // Unlike a `WriteBatch`, a transaction can read what it has written.
        let changes = self.db.transaction();
        let position = batch.for_each(|command, _| {
            let key = command.key();
            match command.execute(changes.get(key)?.as_deref()) {
                Some(text) => Ok(changes.put(key, text)?),
                None => Ok(changes.delete(key)?),
            }
        })?;
        changes.put_cf(self.meta(), "position", position.to_bytes())?;
        Ok(changes.commit()?)
    }

    // This only covers what has gone through the WAL, so never disable that.
    fn sync(&mut self) -> StoreResult<()> {
        Ok(self.db.flush_wal(true)?)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let db = self.db.clone();
        SnapshotWriter::borrowing(move |freeze| {
            let view = db.snapshot();
            write_rows(freeze.done(), view.iterator(IteratorMode::Start))
        })
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        for row in self.db.iterator(IteratorMode::Start) {
            let (key, _) = row?;
            self.db.delete(key)?;
        }
        while let Some((key, text)) = read_row(from)? {
            self.db.put(key, text)?;
        }
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        let bytes = self.db.get_cf(self.meta(), "position")?;
        Ok(bytes.as_deref().map(Position::from_bytes).transpose()?)
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        Ok(Some(Scan::of_snapshot(self.snapshot()?)))
    }
}
