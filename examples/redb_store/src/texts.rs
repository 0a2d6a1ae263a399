use little_raft_cluster::{StoreResult, Term};
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

pub(crate) const TEXTS: TableDefinition<&str, &str> = TableDefinition::new("texts");

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Append {
        key: String,
        text: String,
    },
    Remove {
        key: String,
    },
    /// Sets the key `leader`, unless its author has lost the leadership in the meantime.
    Announce {
        term: Term,
        address: String,
    },
}

/// Returns whether the command has changed anything.
pub(crate) fn execute(
    changes: &WriteTransaction, command: Command, term: Term,
) -> StoreResult<bool> {
    let mut texts = changes.open_table(TEXTS)?;
    match command {
        Command::Append { key, text } => {
            let old = texts.get(key.as_str())?.map(|old| old.value().to_string());
            texts.insert(key.as_str(), (old.unwrap_or_default() + &text).as_str())?;
        }
        Command::Remove { key } => return Ok(texts.remove(key.as_str())?.is_some()),
        Command::Announce { term: authors, .. } if authors != term => return Ok(false),
        Command::Announce { address, .. } => _ = texts.insert("leader", address.as_str())?,
    }
    Ok(true)
}

pub(crate) fn get(view: &ReadTransaction, key: &str) -> StoreResult<Option<String>> {
    Ok(view.open_table(TEXTS)?.get(key)?.map(|text| text.value().to_string()))
}
