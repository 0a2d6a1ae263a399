//! A migration as its user and its operator see it. The rules have scripted tests in the logic.

use crate::support::{restore, wait_for};
use little_raft_node::offline::try_migration;
use little_raft_node::{CallError, Connect, ErrorKind, Node, Service, StoreResult, replicated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

mod old {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Users {
        names: BTreeSet<String>,
    }

    #[replicated]
    impl Users {
        pub fn toggle(&mut self, name: &str) {
            if !self.names.remove(name) {
                self.names.insert(name.into());
            }
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Users {
    names: BTreeSet<String>,
}

#[replicated(version = 2, migrate = Self::migrate)]
impl Users {
    pub fn toggle(&mut self, name: &str) {
        if !self.names.remove(name) {
            self.names.insert(name.into());
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.names.iter().cloned().collect()
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        for name in std::mem::take(&mut self.names) {
            if !self.names.insert(name.to_lowercase()) {
                return Err(format!("there are two users called {name}").into());
            }
        }
        Ok(())
    }
}

fn start<S: Service>(dir: &Path) -> Node<S> {
    Node::open(dir.join("data")).member(1, [(1, "127.0.0.1:0")]).bootstrap().start().unwrap()
}

#[test]
fn a_migration_fails_on_the_backup_and_in_the_cluster_until_the_data_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let node = start::<old::Users>(dir.path());
    for name in ["Ann", "ann"] {
        node.client().toggle(name).wait().unwrap();
    }
    node.backup(&backup).unwrap();
    drop(node);
    let error = try_migration::<Users>(&backup).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::IncompatibleProgram);

    let node = start::<Users>(dir.path());
    let users = node.client();
    wait_for("the migration fails", || node.status().migration_error);
    let table = users.client().status().wait().unwrap().to_string();
    assert!(table.contains("version is 1") && table.contains("two users called ann"), "{table}");
    assert!(matches!(users.names().wait(), Err(CallError::NotDone(_))));
    assert!(matches!(users.client().migrate().wait(), Err(CallError::Invalid(_))));

    users.toggle("ann").wait().unwrap();
    node.backup(&backup).unwrap();
    assert_eq!(try_migration::<Users>(&backup).unwrap().from_version, 1);
    users.client().migrate().wait().unwrap();
    assert_eq!(users.names().wait().unwrap(), ["ann"]);
    wait_for("the status has the version", || (node.status().version == 2).then_some(()));
}

/// Returns an empty node with the new program, and a backup of the old one that has these users.
fn prepare_restore(dir: &Path, names: &[&str]) -> (Node<Users>, PathBuf) {
    let old = start::<old::Users>(dir);
    for name in names {
        old.client().toggle(name).wait().unwrap();
    }
    let backup = dir.join("backup");
    old.backup(&backup).unwrap();
    (Node::open(dir.join("new")).member(1, [(1, "127.0.0.1:0")]).start().unwrap(), backup)
}

#[test]
fn a_watcher_first_sees_a_restored_state_after_its_migration() {
    let dir = tempfile::tempdir().unwrap();
    let (node, backup) = prepare_restore(dir.path(), &["Ann"]);
    let names = node.read_when(|users| Some(users.names()));
    restore(&node, backup).unwrap();
    assert_eq!(names.wait().unwrap(), ["ann"]);
}

#[test]
fn a_restored_state_whose_migration_has_failed_cannot_be_read_in_the_process() {
    let dir = tempfile::tempdir().unwrap();
    let (node, backup) = prepare_restore(dir.path(), &["Ann", "ann"]);
    restore(&node, backup).unwrap_err();
    wait_for("the state is loaded", || node.status().is_current.then_some(()));
    assert_eq!(node.read_stale(Users::names).unwrap_err().kind(), ErrorKind::NotCurrent);
}

#[test]
fn trying_a_migration_on_something_other_than_a_backup_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.sqlite");
    std::fs::write(&file, "This is some other kind of file.").unwrap();
    let error = try_migration::<Users>(&file).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("users.sqlite"), "{error}");
}
