//! Converts a snapshot of etcd into a backup, which a node knows how to restore.

use crate::backup::BackupBuilder;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{GrantPermissionRequest, KeyValue, LeaseGrantRequest, Permission};
use crate::proto::kv::command::Action;
use crate::proto::kv::{EtcdLease, EtcdRole, EtcdUser, UserRecord};
use crate::snapshot::bbolt::{Cursor, Row, damaged};
use crate::store::Span;
use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::{Buf, Bytes};
use prost::Message;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Every page size is a multiple of this, so the length of a file shows whether a hash follows.
const BLOCK: u64 = 512;
/// The length of a row's key in the bucket `key`, unless it marks a deletion.
const REVISION_BYTES: usize = 17;
/// We reject absurd revisions and versions, so that later writes cannot make them overflow.
const MAX_REVISION: i64 = 1 << 62;

/// Writes the contents of the snapshot in `file` to a new `backup`, and returns their revision.
///
/// # Errors
/// Fails if the snapshot is damaged, lacks its hash or exceeds kv's limits, or if the directory of
/// `backup` has no room for a store and a backup.
pub fn convert(file: File, backup: &Path) -> io::Result<i64> {
    verify(&file)?;
    convert_db(&file, backup)
}

/// Like [`convert`], but for a file without a hash, such as etcd's `member/snap/db`.
pub(crate) fn convert_db(file: &File, backup: &Path) -> io::Result<i64> {
    let revision = latest_revision(file)?;
    // The first pass finds the row with the current value of each key, and the second copies it.
    let mut current = BTreeMap::new();
    let mut cursor = changes(file)?;
    while let Some(row) = cursor.next()? {
        let KeyValue { key, .. } = decode(&row)?;
        // `etcdutl snapshot restore --bump-revision` leaves a row without a key.
        match <[u8; REVISION_BYTES]>::try_from(&row.key[..]) {
            Ok(put) if !key.is_empty() => current.insert(key, put),
            _ => current.remove(&key),
        };
    }

    let mut builder = BackupBuilder::new(backup, revision)?;
    builder.apply(access(file)?)?;
    let mut leases = BTreeMap::new();
    for row in rows(file, "lease")? {
        let EtcdLease { id, ttl } = decode(&row)?;
        leases.insert(id, LeaseGrantRequest { id, ttl });
    }
    builder.add_leases(leases.values().copied().collect())?;
    let mut cursor = changes(file)?;
    while let Some(row) = cursor.next()? {
        let mut kv: KeyValue = decode(&row)?;
        if kv.mod_revision > revision || kv.version > MAX_REVISION {
            return Err(damaged("a key is newer than the snapshot"));
        }
        // In etcd, a key whose lease is missing never expires.
        kv.lease = leases.get(&kv.lease).map_or(0, |lease| lease.id);
        if current.get(&kv.key).is_some_and(|put| row.key == put[..]) {
            current.remove(&kv.key);
            builder.add_key(kv)?;
        }
    }
    builder.finish()?;
    Ok(revision)
}

/// The number of members of the etcd that has written `file`.
pub(crate) fn count_members(file: &File) -> io::Result<usize> {
    Ok(rows(file, "members")?.len())
}

/// The revision of a snapshot, or of etcd's `member/snap/db`.
pub(crate) fn latest_revision(file: &File) -> io::Result<i64> {
    // A compaction may have removed the last row, if that was a deletion.
    let mut revision = 1;
    for row in rows(file, "meta")?.iter().filter(|row| row.key.ends_with(b"CompactRev")) {
        revision = revision.max(decode_revision(&row.value)?);
    }
    let mut cursor = changes(file)?;
    while let Some(row) = cursor.next()? {
        revision = revision.max(decode_revision(&row.key)?);
    }
    Ok(revision)
}

fn changes(file: &File) -> io::Result<Cursor<'_>> {
    Cursor::open(file, "key")?.ok_or_else(|| damaged("it has no bucket of keys"))
}

fn verify(mut file: &File) -> io::Result<()> {
    let size = file.metadata()?.len();
    if size.is_multiple_of(BLOCK) {
        return Err(io::Error::other(
            "it does not end in a SHA-256, so it is either truncated or etcd's member/snap/db, \
             which may lack the latest writes; start etcd, and run `etcdctl snapshot save`",
        ));
    }
    let mut context = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    let mut pages = file.take(size.saturating_sub(SHA256_OUTPUT_LEN as u64));
    while let length @ 1.. = pages.read(&mut buffer)? {
        context.update(&buffer[..length]);
    }
    let mut hash = Vec::new();
    file.read_to_end(&mut hash)?;
    if context.finish().as_ref() == hash { Ok(()) } else { Err(damaged("its SHA-256 is wrong")) }
}

/// All rows of a small bucket. As in etcd, a missing bucket counts as empty.
fn rows(file: &File, bucket: &str) -> io::Result<Vec<Row>> {
    let Some(mut cursor) = Cursor::open(file, bucket)? else { return Ok(Vec::new()) };
    std::iter::from_fn(|| cursor.next().transpose()).collect()
}

/// Decodes a copy of the value. If it shared the row's memory, each key would hold on to its page.
fn decode<T: Message + Default>(row: &Row) -> io::Result<T> {
    T::decode(&row.value[..]).map_err(damaged)
}

fn decode_revision(mut bytes: &[u8]) -> io::Result<i64> {
    let is_well_formed = matches!(bytes.get(REVISION_BYTES..), Some(b"" | b"t"));
    match bytes.try_get_i64() {
        Ok(revision @ 0..=MAX_REVISION) if is_well_formed => Ok(revision),
        _ => Err(damaged("a revision is invalid")),
    }
}

/// The actions that recreate the snapshot's roles and users, and its `auth enable`.
fn access(file: &File) -> io::Result<Vec<Action>> {
    let mut actions = Vec::new();
    for row in rows(file, "authRoles")? {
        let EtcdRole { name, permissions } = decode(&row)?;
        actions.push(Action::AddRole(name.clone()));
        let grant = |perm| GrantPermissionRequest { name: name.clone(), perm: Some(perm) };
        actions.extend(normalize(permissions).map(grant).map(Action::GrantPermission));
    }
    for row in rows(file, "authUsers")? {
        let EtcdUser { name, mut password_hash, roles, options } = decode(&row)?;
        if options.is_some_and(|options| options.no_password) {
            password_hash.clear();
        }
        let user = UserRecord { name, password_hash, roles, ..UserRecord::default() };
        actions.push(Action::AddUser(user));
    }
    if rows(file, "auth")?.iter().any(|row| row.key == "authEnabled" && row.value[..] != [0]) {
        actions.push(Action::EnableAccess(true));
    }
    Ok(actions)
}

/// Grants the same access in a form that kv accepts. A role of etcd may list a range twice, and older
/// versions allowed ranges that are empty or start at the empty key.
fn normalize(permissions: Vec<Permission>) -> impl Iterator<Item = Permission> {
    let mut ranges = BTreeMap::new();
    for Permission { perm_type, key, range_end } in permissions {
        let first = key.clone().max(Bytes::from_static(&[0]));
        if Span::new(&key, &range_end).contains(&first) && Type::is_valid(perm_type) {
            let known = ranges.entry((first, range_end)).or_insert(perm_type);
            *known = if *known == perm_type { perm_type } else { Type::Readwrite as i32 };
        }
    }
    ranges.into_iter().map(|((key, range_end), perm_type)| Permission { perm_type, key, range_end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_permissions_grant_what_they_did_in_etcd() {
        let permission = |kind: Type, key: &'static str, end: &'static str| Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        };
        let odd = vec![
            permission(Type::Read, "", "\0"),
            permission(Type::Write, "", ""),
            permission(Type::Read, "a", "b"),
            permission(Type::Write, "a", "b"),
            permission(Type::Write, "z", "a"),
        ];
        let plain = [permission(Type::Read, "\0", "\0"), permission(Type::Readwrite, "a", "b")];
        assert_eq!(Vec::from_iter(normalize(odd)), plain);
    }
}
