//! LMDB through heed, with a running digest, and a scan that checks it against the rows.

use crate::texts::{Command, Texts, hash, hash_rows, read_row, write_rows};
use heed::types::Bytes;
use heed::{CommitOrAbort, Database, Env, EnvOpenOptions, WithoutTls};
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Batch, Position, SnapshotWriter, Store, StoreResult};
use std::{io::Read, path::Path};

/// This only takes address space. It is large because each commit needs new pages while a view is open.
const MAP_BYTES: usize = 256 << 30;

pub(crate) struct Lmdb {
    env: Env<WithoutTls>,
    texts: Database<'static, Bytes, Bytes>,
    meta: Database<'static, Bytes, Bytes>,
}

impl Texts for Lmdb {
    fn open(dir: &Path) -> StoreResult<Lmdb> {
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        // SAFETY: nothing but LMDB touches the files that it maps.
        let env = unsafe { options.map_size(MAP_BYTES).max_dbs(2).open(dir)? };
        let created = env.create_databases_and_commit(env.write_txn()?, |opener, changes| {
            let mut create = |name| opener.create_database(changes, Some(name));
            heed::Result::Ok(CommitOrAbort::<_, ()>::Commit((create("texts")?, create("meta")?)))
        });
        let (texts, meta) = created?.unwrap_commit();
        Ok(Lmdb { env, texts, meta })
    }

    fn get(&self, key: &str) -> StoreResult<Option<Vec<u8>>> {
        Ok(self.texts.get(&*self.env.read_txn()?, key.as_bytes())?.map(Vec::from))
    }
}

impl Store for Lmdb {
    type Command = Command;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let mut digest = self.digest()?.unwrap_or_default();
        let mut changes = self.env.write_txn()?;
        let position = batch.for_each(|command, _| {
            let old = self.texts.get(&changes, command.key())?;
            let new = command.execute(old);
            digest ^= hash(command.key(), old) ^ hash(command.key(), new.as_deref());
            match new {
                Some(text) => Ok(self.texts.put(&mut changes, command.key(), &text)?),
                None => Ok(self.texts.delete(&mut changes, command.key()).map(drop)?),
            }
        })?;
        self.meta.put(&mut changes, b"digest", &digest.to_le_bytes())?;
        self.meta.put(&mut changes, b"position", &position.to_bytes())?;
        Ok(changes.commit()?)
    }

    fn sync(&mut self) -> StoreResult<()> {
        Ok(()) // Every commit syncs, because with `NO_SYNC`, a power cut can corrupt the file.
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let view = self.env.clone().static_read_txn()?;
        let texts = self.texts;
        Ok(SnapshotWriter::new(move |to| write_rows(to, texts.iter(&view)?)))
    }

    // This is one transaction, so the map needs room for both the old rows and the new ones.
    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut changes = self.env.write_txn()?;
        self.texts.clear(&mut changes)?;
        while let Some((key, text)) = read_row(from)? {
            self.texts.put(&mut changes, &key, &text)?;
        }
        let digest = hash_rows(self.texts.iter(&changes)?)?;
        self.meta.put(&mut changes, b"digest", &digest.to_le_bytes())?;
        Ok(changes.commit()?)
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        let view = self.env.read_txn()?;
        Ok(self.meta.get(&view, b"position")?.map(Position::from_bytes).transpose()?)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        let view = self.env.read_txn()?;
        let bytes = self.meta.get(&view, b"digest")?.unwrap_or(&[0; 8]);
        Ok(Some(u64::from_le_bytes(bytes.try_into()?)))
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        let view = self.env.clone().static_read_txn()?;
        let texts = self.texts;
        Ok(Some(Scan::new(move |_| Ok(hash_rows(texts.iter(&view)?)?))))
    }
}
