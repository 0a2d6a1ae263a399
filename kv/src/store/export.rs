//! Exports and loads the whole store as a stream, for a follower's snapshot or a backup.
//!
//! We do not copy the file itself, which contains garbage and free pages. The stream is a sequence
//! of protobuf messages, each prefixed with its length: the summary, the leases, the keys as they
//! were before the history starts, the history, and an end marker. Compacted changes are left out.
//! Loading an export replays those changes, which rebuilds the index and the history together.

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{GrantPermissionRequest, Permission};
use crate::proto::kv::record::Content;
use crate::proto::kv::{self, Record, Summary};
use crate::store::disk::{Disk, DiskError, corrupt};
use crate::store::{BEFORE_HISTORY, Entry, Span, Store};
use bytes::Bytes;
use little_raft_cluster::StoreResult;
use prost::Message;
use std::io::{self, Read, Write};

/// The format version of both the stream and the file. `kv/docs/formats.md` describes them.
const FORMAT_VERSION: u32 = 1;
/// A sanity limit, so that a corrupt length cannot make us allocate gigabytes. The largest real
/// message in the stream is the summary, with up to 16 MB of users and roles.
const MAX_RECORD: usize = 64 << 20;

pub(super) fn decode_summary(bytes: &[u8]) -> StoreResult<Summary> {
    let summary =
        Summary::decode(bytes).map_err(|_| "the data is corrupt, or was not written by kv")?;
    if summary.format_version != FORMAT_VERSION {
        return Err(format!(
            "the data has format version {}, but this release of kv only reads version \
             {FORMAT_VERSION}; use the release that wrote it, or a later one",
            summary.format_version
        )
        .into());
    }
    Ok(summary)
}

fn write_message(to: &mut dyn Write, message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    to.write_all(&(bytes.len() as u32).to_le_bytes())?;
    to.write_all(&bytes)
}

fn read_message(from: &mut dyn Read) -> StoreResult<Bytes> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_RECORD {
        return Err("a record is too long; the data is corrupt, or in a different format".into());
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

fn write(store: &Store, to: &mut dyn Write) -> StoreResult<()> {
    let history = &store.history;
    // The index only holds the present, so we undo the history to get the keys that it starts from.
    let mut keys = store.keys.clone();
    history.undo(&mut keys, Span::ALL, history.first(), |_| Ok::<(), DiskError>(()))?;
    let summary = Summary {
        history_start: history.first(),
        earlier_keys: keys.len() as u64,
        ..store.summary()
    };
    write_message(to, &summary)?;
    let mut write = |content| write_message(to, &Record { content: Some(content) });
    for lease in store.leases().filter_map(|id| store.leases.record(id)) {
        write(Content::Lease(lease))?;
    }
    // A change has a field for its key, so we do not repeat the key next to the value.
    let without_key = |entry: &Entry| store.key_value(&[], entry);
    for (key, entry) in Span::ALL.of(&keys) {
        write(Content::Change(kv::Change {
            revision: BEFORE_HISTORY,
            time: 0,
            key: key.to_vec().into(),
            new: Some(without_key(entry)?),
        }))?;
    }
    for change in history.changes(history.first()..history.end()) {
        let change = change?;
        write(Content::Change(kv::Change {
            revision: change.revision,
            time: change.time,
            key: change.key.to_vec().into(),
            new: change.new.as_ref().map(without_key).transpose()?,
        }))?;
    }
    // Another thread may have found damage in the meantime. Without the end marker, no node will
    // accept this export.
    store.check()?;
    Ok(write(Content::End(true))?)
}

/// Loads an export into a new, empty store.
pub(super) fn read(store: &mut Store, disk: &Disk, from: &mut dyn Read) -> StoreResult<()> {
    let summary = decode_summary(&read_message(from)?)?;
    store.history.begin_at(summary.history_start, summary.earlier_keys)?;
    loop {
        match Record::decode(read_message(from)?)?.content {
            Some(Content::Lease(lease)) => store.leases.load(lease),
            Some(Content::Change(kv::Change { revision, time, key, new })) => {
                store.time = time;
                match new {
                    Some(kv) => store.load_key(&key, kv, revision),
                    None => store.delete_keys(Span::new(&key, &[]), revision),
                }
                store.history.flush_if_due(disk, time)?;
            }
            Some(Content::End(_)) if store.history.end() == summary.history_end => break,
            _ => return Err("the records do not match their summary".into()),
        }
    }
    store.history.compact(summary.compacted)?;
    Ok(store.adopt_summary(summary)?)
}

impl Store {
    /// Writes the whole store as a stream.
    ///
    /// # Errors
    /// Fails if `to` does, or if the store's file is damaged.
    pub fn export(&self, to: &mut dyn Write) -> StoreResult<()> {
        write(self, to)
    }

    /// All of the state except for keys, history and leases.
    pub(super) fn summary(&self) -> Summary {
        // We store the roles as a flat list. Each has one element without a permission, so that an
        // empty role survives too, followed by one element for each of its permissions.
        let mut roles = Vec::new();
        for name in self.access.roles.keys() {
            let role = |perm| GrantPermissionRequest { name: name.clone(), perm };
            roles.push(role(None));
            roles.extend(self.access.permissions(name).into_iter().flatten().map(Some).map(role));
        }
        Summary {
            format_version: FORMAT_VERSION,
            revision: self.revision,
            compacted: self.history.compacted(),
            history_start: self.history.start(),
            history_end: self.history.end(),
            earlier_keys: 0,
            time: self.time,
            term: self.term,
            history_milliseconds: self.history_milliseconds,
            is_restored: self.is_restored,
            alarms: self.alarms.iter().copied().collect(),
            nodes: self.nodes.values().cloned().collect(),
            has_access_control: self.access.is_enabled,
            access_revision: self.access.revision,
            users: self.access.users.values().cloned().collect(),
            roles,
            digest: self.digest(),
            space: self.space.values().copied().collect(),
            unwritten_deletions: Vec::new(),
            held_bytes: 0,
            version: self.version,
        }
    }

    /// Restores the state from a summary, except for the part about the history. The keys and
    /// leases must already be loaded, and this fails if they do not match the summary's digest.
    pub(super) fn adopt_summary(&mut self, summary: Summary) -> Result<(), DiskError> {
        if self.digest() != summary.digest {
            return Err(corrupt("keys or leases are missing or out of date"));
        }
        self.space = summary.space.into_iter().map(|report| (report.member, report)).collect();
        self.revision = summary.revision;
        self.time = summary.time;
        self.term = summary.term;
        self.version = summary.version;
        self.history_milliseconds = summary.history_milliseconds;
        self.is_restored = summary.is_restored;
        self.alarms = summary.alarms.into_iter().collect();
        self.nodes = summary.nodes.into_iter().map(|node| (node.id, node)).collect();
        self.access.is_enabled = summary.has_access_control;
        self.access.revision = summary.access_revision;
        self.access.users = summary.users.into_iter().map(|it| (it.name.clone(), it)).collect();
        for GrantPermissionRequest { name, perm } in summary.roles {
            let role = self.access.roles.entry(name).or_default();
            if let Some(Permission { perm_type, key, range_end }) = perm {
                role.insert((key, range_end), Type::try_from(perm_type).unwrap_or(Type::Read));
            }
        }
        Ok(())
    }
}
