//! Writes the store as a snapshot that etcd can restore.

use crate::proto::etcdserverpb::{KeyValue, UserOptions};
use crate::proto::kv::{EtcdLease, EtcdRole, EtcdUser, UserRecord};
use crate::snapshot::bbolt::{Row, Writer};
use crate::store::{Access, ROOT, Span, Store};
use prost::Message;
use std::fs::File;
use std::io;

fn revision_key(revision: i64, order: usize, suffix: &[u8]) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &(order as u64).to_be_bytes(), suffix].concat()
}

/// Writes a snapshot without its SHA-256, which the sender appends. `check` is called before each
/// key, and can abort with an error.
pub(crate) fn write(
    store: &Store, has_root_token: bool, file: &File, check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let mut writer = Writer::new(file);
    writer.bucket("key", key_rows(store)?.map(|row| check().and(row)))?;
    let compacted = |name| Ok(Row::new(name, revision_key(store.revision(), 0, b"")));
    writer.bucket("meta", ["finishedCompactRev", "scheduledCompactRev"].map(compacted))?;
    let lease = |id| Some(EtcdLease { id, ttl: store.lease(id)?.ttl });
    let mut leases: Vec<_> = store.leases().filter_map(lease).collect();
    leases.sort_by_key(|lease| lease.id.to_be_bytes());
    let row = |lease: &EtcdLease| Ok(Row::new(lease.id.to_be_bytes(), lease.encode_to_vec()));
    writer.bucket("lease", leases.iter().map(row))?;
    write_access(&mut writer, store.access().clone(), has_root_token)?;
    // Another thread may have found damage in the meantime.
    store.check().map_err(io::Error::other)?;
    writer.finish()
}

/// The rows that etcd would have after compacting up to the current revision.
fn key_rows(store: &Store) -> io::Result<impl Iterator<Item = io::Result<Row>>> {
    let mut keys: Vec<_> = store.span(Span::ALL).collect();
    keys.sort_by_key(|(_, entry)| entry.modified);
    // A watch may still start at the current revision, and must not miss its deletions.
    let latest = store.changes(store.revision()).map_err(io::Error::other)?;
    let mut deleted: Vec<_> = latest.iter().map(|change| change.key.to_vec()).collect();
    deleted.retain(|key| store.get(key).is_none());
    // `etcdutl` takes the revision from the last row, but right after a restore ours has no change.
    // So we delete the empty key, which no client can use.
    if latest.is_empty() {
        deleted.push(Vec::new());
    }
    let deletions = deleted.into_iter().zip(keys.len()..).map(|(key, order)| {
        let kv = KeyValue { key: key.into(), ..KeyValue::default() };
        Ok(Row::new(revision_key(store.revision(), order, b"t"), kv.encode_to_vec()))
    });
    let puts = keys.into_iter().enumerate().map(|(order, (key, entry))| {
        let kv = store.key_value(key, entry).map_err(io::Error::other)?;
        Ok(Row::new(revision_key(entry.modified, order, b""), kv.encode_to_vec()))
    });
    Ok(puts.chain(deletions))
}

fn write_access(writer: &mut Writer, mut access: Access, has_root_token: bool) -> io::Result<()> {
    // A root token stays behind in the configuration, so the restored store would be open to all.
    // The closest thing in etcd is `auth enable`, with a root who logs in by certificate.
    if has_root_token {
        access.is_enabled = true;
        let root = UserRecord { roles: vec![ROOT.into()], ..UserRecord::default() };
        access.users.entry(ROOT.into()).or_insert(root);
    }
    let enabled = Row::new("authEnabled", vec![access.is_enabled.into()]);
    // etcd counts from 1, and we count from 0.
    let revision = Row::new("authRevision", (access.revision + 1).to_be_bytes().to_vec());
    writer.bucket("auth", [Ok(enabled), Ok(revision)])?;
    let roles = access.roles.keys().map(|name| {
        let permissions = access.permissions(name).unwrap_or_default();
        Ok(Row::new(name, EtcdRole { name: name.clone(), permissions }.encode_to_vec()))
    });
    writer.bucket("authRoles", roles)?;
    let users = access.users.into_iter().map(|(name, UserRecord { password_hash, roles, .. })| {
        let options = Some(UserOptions { no_password: password_hash.is_empty() });
        let user = EtcdUser { name, password_hash, roles, options };
        Ok(Row::new(&user.name, user.encode_to_vec()))
    });
    writer.bucket("authUsers", users)
}
