//! Shows how to write your own `Storage`. This one keeps a replica's log in a SQLite database.
//!
//! ```text
//! cargo run -p little_raft_simulator --example sqlite_storage -- notes.sqlite "write a letter"
//! ```
//!
//! That command starts a cluster with a single replica, adds a note, and prints all the notes in
//! the file.

use crossbeam_channel::{Sender, bounded, never};
use little_raft::{Cluster, LogUpdate, Message, Replica, ReplicaID, StateMachine};
use little_raft::{StateMachineTransition, Storage, TransitionState};
use rusqlite::{Connection, OptionalExtension, params};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, io};

type Result<V> = std::result::Result<V, Box<dyn Error + Send + Sync>>;

/// Stores the log of one replica. Each update is one database transaction, which makes it atomic.
struct SqliteStorage {
    connection: Connection,
}

impl SqliteStorage {
    fn open(file: &Path) -> Result<SqliteStorage> {
        let connection = Connection::open(file)?;
        // With these settings, a transaction survives a power loss as soon as it has committed.
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "FULL")?;
        connection.pragma_update(None, "fullfsync", "ON")?; // Only macOS needs this.
        connection.execute_batch(
            "CREATE TABLE IF NOT EXISTS latest (name TEXT PRIMARY KEY, value TEXT);
             CREATE TABLE IF NOT EXISTS log (log_index INTEGER PRIMARY KEY, entry TEXT);",
        )?;
        Ok(SqliteStorage { connection })
    }

    /// Reads a row of the table `latest`, which holds the latest update (without its entries) and
    /// the latest snapshot.
    fn latest<V: DeserializeOwned>(&self, name: &str) -> Result<Option<V>> {
        let sql = "SELECT value FROM latest WHERE name = ?";
        let text: Option<String> =
            self.connection.query_row(sql, [name], |row| row.get(0)).optional()?;
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    fn read<T: DeserializeOwned>(&self) -> Result<Option<LogUpdate<T>>> {
        let Some(mut stored) = self.latest::<LogUpdate<T>>("update")? else { return Ok(None) };
        stored.snapshot = self.latest("snapshot")?;
        stored.first = stored.base.index + 1;
        let mut statement = self.connection.prepare("SELECT entry FROM log ORDER BY log_index")?;
        for text in statement.query_map([], |row| row.get::<_, String>(0))? {
            stored.entries.push(serde_json::from_str(&text?)?);
        }
        Ok(Some(stored))
    }

    fn write<T: Serialize>(&mut self, mut update: LogUpdate<T>) -> Result<()> {
        let transaction = self.connection.transaction()?;
        // Old entries stay if they are after the new base, and before the new entries.
        let delete = "DELETE FROM log WHERE log_index <= ? OR log_index >= ?";
        transaction.execute(delete, params![update.base.index, update.first])?;
        for (log_index, entry) in (update.first..).zip(update.entries.drain(..)) {
            let insert = "INSERT INTO log VALUES (?, ?)";
            transaction.execute(insert, params![log_index, serde_json::to_string(&entry)?])?;
        }
        let replace = "INSERT OR REPLACE INTO latest VALUES (?, ?)";
        if let Some(snapshot) = update.snapshot.take() {
            transaction.execute(replace, ["snapshot", &serde_json::to_string(&snapshot)?])?;
        }
        transaction.execute(replace, ["update", &serde_json::to_string(&update)?])?;
        Ok(transaction.commit()?)
    }
}

impl<T: Serialize + DeserializeOwned> Storage<T> for SqliteStorage {
    fn load(&mut self) -> io::Result<Option<LogUpdate<T>>> {
        self.read().map_err(io::Error::other)
    }

    fn persist(&mut self, update: LogUpdate<T>) -> io::Result<()> {
        self.write(update).map_err(io::Error::other)
    }
}

/// Our transition. Each note has a different id, and the no-op has the id 0.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Note {
    id: u64,
    text: String,
}

impl StateMachineTransition for Note {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

/// The state machine. It doubles as the network, because a single replica never sends anything.
struct Notebook {
    notes: Vec<String>,
    new_note: Note,
    is_written: bool,
    notify: Sender<()>,
}

impl StateMachine<Note> for Notebook {
    fn get_pending_transitions(&mut self) -> Vec<Note> {
        vec![self.new_note.clone()]
    }

    fn apply_transition(&mut self, note: Note) {
        if note.id > 0 {
            self.notes.push(note.text);
        }
    }

    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        self.is_written |= id == self.new_note.id && state == TransitionState::Applied;
    }
}

impl Cluster<Note> for Notebook {
    fn send_message(&mut self, _: ReplicaID, _: Message<Note>) {}

    fn receive_messages(&mut self) -> Vec<Message<Note>> {
        Vec::new()
    }

    fn register_leader(&mut self, _: Option<ReplicaID>) {
        // The replica has just elected itself, so it is ready to accept the note.
        let _ = self.notify.try_send(());
    }

    fn halt(&self) -> bool {
        self.is_written
    }
}

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [file, text] = &arguments[..] else { return Err("the arguments are: FILE NOTE".into()) };
    let (notify, recv_transition) = bounded(1);
    let new_note = Note { id: rand::random(), text: text.clone() };
    let notebook = Notebook { notes: Vec::new(), new_note, is_written: false, notify };
    let notebook = Arc::new(Mutex::new(notebook));
    let noop = Note { id: 0, text: String::new() };
    let heartbeat = Duration::from_millis(50);
    let election = (Duration::from_millis(200), Duration::from_millis(400));
    Replica::new(1, Vec::new(), notebook.clone(), notebook.clone(), noop, heartbeat, election)
        .with_storage(SqliteStorage::open(Path::new(file))?)
        .start(never(), recv_transition)?;
    for note in &notebook.lock().unwrap().notes {
        println!("{note}");
    }
    Ok(())
}

/// `little_raft_simulator` has a test suite for storages.
#[cfg(test)]
mod tests {
    use super::*;
    use little_raft_simulator::conformance::{Fixture, check};
    use tempfile::TempDir;

    struct Dir(TempDir);

    impl Fixture for Dir {
        type Storage = SqliteStorage;

        fn open(&mut self) -> io::Result<SqliteStorage> {
            SqliteStorage::open(&self.0.path().join("log.sqlite")).map_err(io::Error::other)
        }
    }

    #[test]
    fn it_loads_what_was_persisted() {
        check::<Dir>(|| Dir(tempfile::tempdir().expect("a directory")));
    }
}
