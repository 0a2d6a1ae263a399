//! The store in a snapshot: records in the format of protocol buffers, which may get further
//! fields.

use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{GrantPermissionRequest, KeyValue, Permission};
use crate::proto::kv::record::Content;
use crate::proto::kv::{self, Record, Summary};
use crate::store::access::Permissions;
use crate::store::history::{Change, History};
use crate::store::keys::{Entry, Key, key_value};
use crate::store::{Lease, Store};
use bytes::Bytes;
use little_raft_node::{Capture, State};
use prost::Message;
use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

/// A snapshot begins with this.
const MAGIC: &[u8; 16] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffkv 3\n\0";
/// No record is longer: it has one entry, which came in a request of some megabytes.
const MAX_RECORD: usize = 64 << 20;

/// What keys had before the changes that were loaded so far. None if they did not exist.
type EarlierEntries = HashMap<Key, Option<Arc<Entry>>>;

impl State for Store {
    fn create() -> Store {
        Store::new()
    }

    fn restored(&mut self) {
        self.is_restored = true;
    }

    fn capture(&self) -> Capture {
        let store = self.clone();
        Box::new(move |to| {
            to.write_all(MAGIC)?;
            store.write_records(to)
        })
    }

    fn load(from: &mut dyn Read) -> io::Result<Store> {
        let mut from = BufReader::new(from);
        read_magic(&mut from)?;
        let mut store = Store::new();
        let mut earlier = EarlierEntries::new();
        while let Some(content) = read_record(&mut from)? {
            store.add_record(content, &mut earlier);
        }
        Ok(store)
    }

    /// Keeps none of the records. A second store beside the one in use could need more memory than
    /// there is.
    fn try_load(from: &mut dyn Read) -> io::Result<()> {
        let mut from = BufReader::new(from);
        read_magic(&mut from)?;
        while read_record(&mut from)?.is_some() {}
        Ok(())
    }
}

fn read_magic(from: &mut dyn Read) -> io::Result<()> {
    let mut start = [0; MAGIC.len()];
    from.read_exact(&mut start)?;
    if start != *MAGIC {
        return Err(invalid("it has another format version; run the version of kv that wrote it"));
    }
    Ok(())
}

/// Reads the next record, if the store has another one.
fn read_record(from: &mut dyn Read) -> io::Result<Option<Content>> {
    loop {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_RECORD {
            return Err(invalid("a record is too long"));
        }
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes)?;
        let record = Record::decode(bytes.as_slice());
        match record.map_err(|error| invalid(&error.to_string()))?.content {
            Some(Content::End(_)) => return Ok(None),
            Some(content) => return Ok(Some(content)),
            // A later version has written it.
            None => {}
        }
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("cannot read the stored data: {reason}"))
}

fn write_record(to: &mut dyn Write, content: Content) -> io::Result<()> {
    let bytes = Record { content: Some(content) }.encode_to_vec();
    to.write_all(&(bytes.len() as u32).to_le_bytes())?;
    to.write_all(&bytes)
}

fn read_entry(kv: KeyValue) -> Entry {
    let KeyValue { create_revision, mod_revision, version, value, lease, .. } = kv;
    Entry { value, created: create_revision, modified: mod_revision, version, lease }
}

impl Store {
    /// Keys come after the leases to which they are attached.
    fn write_records(&self, to: &mut dyn Write) -> io::Result<()> {
        let summary = Summary {
            revision: self.revision,
            compacted: self.history.compacted(),
            calls: self.calls,
            time: self.time,
            term: self.term,
            access_revision: self.access.revision,
            changes: self.history.end(),
            history_milliseconds: self.history_milliseconds,
            alarms: self.alarms.iter().copied().collect(),
            is_restored: self.is_restored,
            has_access_control: self.access.is_enabled,
        };
        write_record(to, Content::Summary(summary))?;
        for (id, lease) in self.leases.iter() {
            let lease = kv::Lease { id: *id, ttl: lease.ttl, expires_at: lease.expires_at };
            write_record(to, Content::Lease(lease))?;
        }
        for node in self.nodes.values() {
            write_record(to, Content::Node(node.clone()))?;
        }
        for user in self.access.users.values() {
            write_record(to, Content::User(user.clone()))?;
        }
        for name in self.access.roles.keys() {
            let role = GrantPermissionRequest { name: name.clone(), perm: None };
            write_record(to, Content::Role(role))?;
            for permission in self.access.permissions(name).unwrap_or_default() {
                let role = GrantPermissionRequest { name: name.clone(), perm: Some(permission) };
                write_record(to, Content::Role(role))?;
            }
        }
        for (key, entry) in &self.keys {
            write_record(to, Content::Key(key_value(key, entry)))?;
        }
        for change in self.history.newest_first() {
            let record = kv::Change {
                revision: change.revision,
                key: Bytes::copy_from_slice(&change.key),
                time: change.time,
                old: change.old.as_ref().map(|entry| key_value(&[], entry)),
            };
            write_record(to, Content::Change(record))?;
        }
        write_record(to, Content::End(true))
    }

    /// Adds a key that the store does not have, without a change in the history.
    pub(super) fn load_key(&mut self, kv: KeyValue) {
        let key = Key::from(kv.key.as_ref());
        let entry = read_entry(kv);
        self.bytes += (key.len() + entry.value.len()) as u64;
        self.leases.attach(entry.lease, key.clone());
        self.keys.insert(key, Arc::new(entry));
    }

    fn add_record(&mut self, content: Content, earlier: &mut EarlierEntries) {
        match content {
            Content::End(_) => {}
            Content::Summary(summary) => {
                self.revision = summary.revision;
                self.history = History::new(summary.compacted, summary.changes);
                self.calls = summary.calls;
                self.time = summary.time;
                self.term = summary.term;
                self.access.revision = summary.access_revision;
                self.history_milliseconds = summary.history_milliseconds;
                self.alarms = summary.alarms.into_iter().collect();
                self.is_restored = summary.is_restored;
                self.access.is_enabled = summary.has_access_control;
            }
            Content::Lease(kv::Lease { id, ttl, expires_at }) => {
                self.leases.insert(id, Lease { ttl, expires_at, ..Lease::default() });
            }
            Content::Node(node) => drop(self.nodes.insert(node.id, node)),
            Content::User(user) => drop(self.access.users.insert(user.name.clone(), user)),
            Content::Role(GrantPermissionRequest { name, perm }) => {
                let mut role =
                    self.access.roles.get(&name).cloned().unwrap_or_else(Permissions::new);
                if let Some(Permission { perm_type, key, range_end }) = perm {
                    role.insert((key, range_end), Type::try_from(perm_type).unwrap_or(Type::Read));
                }
                self.access.roles.insert(name, role);
            }
            Content::Key(kv) => self.load_key(kv),
            Content::Change(kv::Change { revision, key, time, old }) => {
                let key = Key::from(key.as_ref());
                let old = old.map(read_entry).map(Arc::new);
                let after = earlier.insert(key.clone(), old.clone());
                let new = after.unwrap_or_else(|| self.keys.get(&key).cloned());
                self.history.add_oldest(Change { revision, time, key, new, old });
            }
        }
    }
}
