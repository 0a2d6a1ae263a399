//! A durable state in redb.

use little_raft_methods::{Durable, OrStop, Records, StoreResult, WriteSnapshot, replicated};
use redb::{Database, ReadableDatabase, ReadableTable};
use redb::{Table, TableDefinition, WriteTransaction};
use std::io::Read;
use std::ops::Bound;
use std::path::Path;

const NOTES: TableDefinition<u64, &str> = TableDefinition::new("notes");
const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");

pub struct Notes {
    /// All changes since the latest checkpoint. It is dropped before the database.
    transaction: Option<WriteTransaction>,
    database: Database,
}

impl Notes {
    fn transaction(&self) -> StoreResult<&WriteTransaction> {
        Ok(self.transaction.as_ref().ok_or("a checkpoint has failed")?)
    }

    fn notes(&self) -> Table<'_, u64, &'static str> {
        self.transaction().or_stop().open_table(NOTES).or_stop()
    }
}

// Of redb's errors, a caller could only cause that for a value above 3 GiB, and no call is that
// large. So all that remain are the machine's, and `or_stop` is right for them.
#[replicated(durable)]
impl Notes {
    pub fn add(&mut self, text: &str) -> u64 {
        let mut notes = self.notes();
        let id = notes.last().or_stop().map_or(0, |(id, _)| id.value()) + 1;
        notes.insert(id, text).or_stop();
        id
    }

    /// A note that does not exist is the caller's mistake, so it is a result, and stops no node.
    pub fn remove(&mut self, id: u64) -> Result<(), String> {
        match self.notes().remove(id).or_stop() {
            Some(_) => Ok(()),
            None => Err(format!("there is no note {id}")),
        }
    }

    pub fn get(&self, id: u64) -> Option<String> {
        self.notes().get(id).or_stop().map(|text| text.value().to_string())
    }
}

impl Durable for Notes {
    fn open(dir: &Path) -> StoreResult<Notes> {
        let database = Database::builder().set_cache_size(32 << 20).create(dir.join("notes"))?;
        let transaction = database.begin_write()?;
        transaction.open_table(NOTES)?;
        Ok(Notes { transaction: Some(transaction), database })
    }

    fn records(&self) -> StoreResult<Records> {
        let mut records = Records::new();
        for record in self.transaction()?.open_table(RECORDS)?.iter()? {
            let (key, value) = record?;
            records.insert(key.value().to_vec(), value.value().to_vec());
        }
        Ok(records)
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        let mut transaction = self.transaction.take().ok_or("a checkpoint has failed")?;
        let mut records = transaction.open_table(RECORDS)?;
        for (key, value) in changed {
            records.insert(&key[..], &value[..])?;
        }
        for key in removed {
            records.remove(&key[..])?;
        }
        drop(records);
        // Otherwise the whole file is read after a crash.
        transaction.set_quick_repair(true);
        transaction.commit()?;
        self.transaction = Some(self.database.begin_write()?);
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<WriteSnapshot> {
        // This must happen now. By the time the function below runs, there are later checkpoints.
        let view = self.database.begin_read()?;
        Ok(Box::new(move |to| {
            for note in view.open_table(NOTES)?.iter()? {
                // Callers know the IDs, so they are a part of the state.
                let (id, text) = note?;
                rmp_serde::encode::write(to, &Some((id.value(), text.value())))?;
            }
            Ok(rmp_serde::encode::write(to, &None::<(u64, &str)>)?)
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut notes = self.transaction()?.open_table(NOTES)?;
        // The notes arrive in their order, and a cursor appends them much faster than `insert`.
        let mut end = notes.upper_bound_mut(Bound::<u64>::Unbounded)?;
        while let Some((id, text)) = rmp_serde::from_read::<_, Option<(u64, String)>>(&mut *from)? {
            end.insert_before(id, text.as_str())?;
        }
        Ok(end.close()?)
    }
}
