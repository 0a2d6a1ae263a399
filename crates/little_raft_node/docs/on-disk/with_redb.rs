use little_raft_node::{Durable, Export, OrStop, Records, StoreResult, replicated};
use redb::{Database, ReadableDatabase, ReadableTable, ReadableTableMetadata};
use redb::{TableDefinition, WriteTransaction};
use std::io::Read;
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

    fn insert(&mut self, text: &str) -> StoreResult<u64> {
        let mut notes = self.transaction()?.open_table(NOTES)?;
        let id = notes.len()? + 1;
        notes.insert(id, text)?;
        Ok(id)
    }
}

#[replicated(durable)]
impl Notes {
    pub fn add(&mut self, text: &str) -> u64 {
        self.insert(text).or_stop()
    }

    pub fn get(&self, id: u64) -> Option<String> {
        let notes = self.transaction().or_stop().open_table(NOTES).or_stop();
        notes.get(id).or_stop().map(|text| text.value().to_string())
    }
}

impl Durable for Notes {
    fn open(dir: &Path) -> StoreResult<Notes> {
        let database = Database::builder().set_cache_size(32 << 20).create(dir.join("notes"))?;
        let transaction = database.begin_write()?;
        transaction.open_table(NOTES)?;
        let mut notes = Notes { transaction: Some(transaction), database };
        // An export needs the table.
        notes.checkpoint(&Records::new(), &[])?;
        Ok(notes)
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

    fn export(&self) -> StoreResult<Export> {
        let view = self.database.begin_read()?;
        Ok(Box::new(move |to| {
            for note in view.open_table(NOTES)?.iter()? {
                let (_, text) = note?;
                rmp_serde::encode::write(to, &Some(text.value()))?;
            }
            Ok(rmp_serde::encode::write(to, &None::<&str>)?)
        }))
    }

    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        while let Some(text) = rmp_serde::from_read::<_, Option<String>>(&mut *from)? {
            self.insert(&text)?;
        }
        Ok(())
    }
}
