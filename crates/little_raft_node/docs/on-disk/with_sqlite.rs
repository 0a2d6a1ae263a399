use little_raft_node::{Durable, Export, OrStop, Records, StoreResult, replicated};
use rusqlite::{Connection, OptionalExtension};
use std::io::Read;
use std::path::{Path, PathBuf};

pub struct Notes {
    /// It is always in a transaction, which has all changes since the latest checkpoint.
    pub database: Connection,
    path: PathBuf,
}

impl Notes {
    fn insert(&mut self, text: &str) -> StoreResult<u64> {
        let mut insert = self.database.prepare("INSERT INTO notes (text) VALUES (?)")?;
        Ok(insert.insert([text])?.try_into()?)
    }
}

#[replicated(durable)]
impl Notes {
    pub fn add(&mut self, text: &str) -> u64 {
        self.insert(text).or_stop()
    }

    pub fn get(&self, id: u32) -> Option<String> {
        let query = "SELECT text FROM notes WHERE id = ?";
        self.database.query_row(query, [id], |row| row.get(0)).optional().or_stop()
    }
}

impl Durable for Notes {
    fn open(dir: &Path) -> StoreResult<Notes> {
        let path = dir.join("notes.sqlite");
        let database = Connection::open(&path)?;
        database.execute_batch(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             PRAGMA journal_size_limit = 67108864;
             CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL);
             CREATE TABLE IF NOT EXISTS records (key BLOB PRIMARY KEY, value BLOB NOT NULL);
             BEGIN",
        )?;
        Ok(Notes { database, path })
    }

    fn records(&self) -> StoreResult<Records> {
        let mut query = self.database.prepare("SELECT key, value FROM records")?;
        let records = query.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
        Ok(records.collect::<Result<_, _>>()?)
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        for record in changed {
            self.database.execute("REPLACE INTO records VALUES (?, ?)", record)?;
        }
        for key in removed {
            self.database.execute("DELETE FROM records WHERE key = ?", [key])?;
        }
        Ok(self.database.execute_batch("COMMIT; BEGIN")?)
    }

    fn export(&self) -> StoreResult<Export> {
        let view = Connection::open(&self.path)?;
        // A transaction gets its view with its first read.
        view.execute_batch("BEGIN")?;
        view.query_row("SELECT max(id) FROM notes", [], |_| Ok(()))?;
        Ok(Box::new(move |to| {
            let mut query = view.prepare("SELECT text FROM notes ORDER BY id")?;
            for text in query.query_map([], |row| row.get::<_, String>(0))? {
                rmp_serde::encode::write(to, &Some(text?))?;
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
