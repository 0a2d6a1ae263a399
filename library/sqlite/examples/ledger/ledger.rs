//! The tables, and the rules for moving money between accounts.

use little_raft_methods::replicated;
use little_raft_sqlite::{Database, Error, ErrorKind};
use serde::{Deserialize, Serialize};

/// A new release adds to the end of this list, and never edits what is already there.
const MIGRATIONS: &[&str] = &[
    "CREATE TABLE accounts (name TEXT PRIMARY KEY, balance INTEGER NOT NULL) STRICT;
     CREATE TABLE transfers (
         id INTEGER PRIMARY KEY,
         source TEXT NOT NULL REFERENCES accounts,
         target TEXT NOT NULL REFERENCES accounts,
         cents INTEGER NOT NULL CHECK (cents > 0),
         at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP) STRICT;",
    "CREATE INDEX transfers_by_source ON transfers (source);",
];

/// Accounts, and the transfers between them.
pub struct Ledger {
    /// All of the state.
    pub db: Database,
}

/// Why a call changed nothing.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Refusal {
    /// An account with this name exists already.
    NameIsTaken,
    /// One of the two accounts does not exist.
    NoSuchAccount,
    /// The source has less than the amount.
    NotEnoughMoney,
    /// The database has refused something else, such as an amount of zero.
    Invalid(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        match error.kind() {
            ErrorKind::Duplicate => Refusal::NameIsTaken,
            ErrorKind::ForeignKey => Refusal::NoSuchAccount,
            _ => Refusal::Invalid(error),
        }
    }
}

#[replicated(sqlite = MIGRATIONS)]
impl Ledger {
    /// Opens an account with a first deposit.
    pub fn open_account(&mut self, name: &str, cents: u32) -> Result<(), Refusal> {
        self.db.execute("INSERT INTO accounts VALUES (?, ?)", (name, cents))?;
        Ok(())
    }

    /// Moves money, and returns the ID of the transfer.
    pub fn transfer(&mut self, source: &str, target: &str, cents: u32) -> Result<i64, Refusal> {
        let insert = "INSERT INTO transfers (source, target, cents) VALUES (?, ?, ?)";
        self.db.execute(insert, (source, target, cents))?;
        let id = self.db.last_insert_rowid();
        self.db
            .execute("UPDATE accounts SET balance = balance - ? WHERE name = ?", (cents, source))?;
        if self.balance(source)? < Some(0) {
            // This undoes both statements above.
            return Err(Refusal::NotEnoughMoney);
        }
        self.db
            .execute("UPDATE accounts SET balance = balance + ? WHERE name = ?", (cents, target))?;
        Ok(id)
    }

    /// The cents in an account, or `None` if there is no such account.
    pub fn balance(&self, name: &str) -> Result<Option<i64>, Error> {
        let query = "SELECT balance FROM accounts WHERE name = ?";
        self.db.query_optional(query, [name], |row| row.get(0))
    }

    /// The time, the target and the cents of each transfer from an account, the oldest first.
    pub fn payments(&self, source: &str) -> Result<Vec<(String, String, i64)>, Error> {
        let query = "SELECT at, target, cents FROM transfers WHERE source = ? ORDER BY id";
        self.db.query_all(query, [source], |row| row.try_into())
    }
}
