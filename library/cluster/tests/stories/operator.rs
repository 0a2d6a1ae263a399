//! What an operator does to the machines of a cluster, and what they check afterwards.

use crate::support::*;
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::{Config, Error, Handle, Host, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The numbers that were written. A write is safe to repeat, and a missing one is easy to spot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Numbers(BTreeSet<u32>);

impl State for Numbers {
    type Command = u32;
    type Outcome = ();

    fn apply(&mut self, number: u32) {
        self.0.insert(number);
    }
}

pub(crate) type Replica = Handle<Numbers>;

pub(crate) fn numbers(range: Range<u32>) -> Numbers {
    Numbers(range.collect())
}

impl Disks {
    /// Makes calls give up soon, for a test that expects some of them to time out.
    pub(crate) fn impatient(mut self) -> Disks {
        self.config.call_timeout = Duration::from_secs(1);
        self
    }

    pub(crate) fn addresses_of(&self, ids: &[usize]) -> Vec<String> {
        ids.iter().map(|id| self.address(*id).into()).collect()
    }

    /// The shared settings, but with these machines as the seeds.
    pub(crate) fn listing(&self, ids: &[usize]) -> Config {
        let mut config = self.config.clone();
        config.seeds = self.addresses_of(ids);
        config
    }

    /// Starts a machine with the shared settings.
    pub(crate) fn boot(&self, id: usize) -> Replica {
        self.start(id)
    }

    pub(crate) fn boot_with(&self, id: usize, config: Config) -> Replica {
        run(&self.host(id), "main", &config)
    }

    /// Erases what these machines have, and lets them bootstrap a group with this state.
    pub(crate) fn restore<const N: usize>(&self, ids: [usize; N], state: &Numbers) -> [Replica; N] {
        ids.map(|id| {
            let host = self.host(id);
            host.erase("main").unwrap();
            host.start("main", self.listing(&ids).restoring(), state.clone()).unwrap()
        })
    }

    /// Erases what a machine has, starts it again, and makes it a voter.
    #[track_caller]
    pub(crate) fn erase_and_add(&self, id: usize, member: &Replica) -> Replica {
        self.host(id).erase("main").unwrap();
        let replica = self.boot(id);
        add(member, &replica);
        replica
    }

    pub(crate) fn group_dir(&self, id: usize) -> PathBuf {
        self.dir(id).join("groups/main")
    }

    pub(crate) fn wipe(&self, id: usize) {
        fs::remove_dir_all(self.dir(id)).unwrap();
    }

    /// Starts the only initial member, and adds the machines 2 and 3.
    pub(crate) fn grow_to_three(&self) -> [Replica; 3] {
        let replicas = [1, 2, 3].map(|id| self.boot(id));
        add(&replicas[0], &replicas[1]);
        add(&replicas[0], &replicas[2]);
        wait_for_voters(&replicas.each_ref());
        replicas
    }
}

pub(crate) fn run(host: &Host, group: &str, config: &Config) -> Replica {
    host.start(group, config.clone(), Numbers::default()).unwrap()
}

/// The content of all files in a directory.
#[derive(PartialEq)]
pub(crate) struct Image(BTreeMap<PathBuf, Vec<u8>>);

impl Image {
    pub(crate) fn of(dir: &Path) -> Image {
        let mut files = BTreeMap::new();
        let mut unvisited = vec![dir.to_path_buf()];
        while let Some(path) = unvisited.pop() {
            if path.is_dir() {
                unvisited.extend(fs::read_dir(path).unwrap().map(|file| file.unwrap().path()));
            } else {
                // A lock file is empty, and Windows lets nobody else read it.
                let is_lock = path.ends_with("lock");
                let content = if is_lock { Vec::new() } else { fs::read(&path).unwrap() };
                files.insert(path.strip_prefix(dir).unwrap().into(), content);
            }
        }
        Image(files)
    }

    /// Replaces whatever is in `dir`.
    pub(crate) fn write_to(&self, dir: &Path) {
        if dir.exists() {
            fs::remove_dir_all(dir).unwrap();
        }
        for (name, content) in &self.0 {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }
}

/// Returns once all of these writes are acknowledged.
#[track_caller]
pub(crate) fn write(replica: &Replica, range: Range<u32>) {
    insist(|| {
        let calls = Vec::from_iter(range.clone().map(|number| replica.submit(number)));
        calls.into_iter().try_for_each(|call| call.wait())
    });
}

/// Checks that the first linearizable read that succeeds sees exactly these numbers.
#[track_caller]
pub(crate) fn assert_has(replica: &Replica, range: Range<u32>) {
    assert_eq!(insist(|| replica.read(Numbers::clone).wait()), numbers(range));
}

#[track_caller]
pub(crate) fn add(member: &Replica, newcomer: &Replica) {
    insist(|| member.add_voter(newcomer.address()).wait());
}

/// Waits until each of these replicas sees exactly them as the voters, and no other member.
#[track_caller]
pub(crate) fn wait_for_voters(voters: &[&Replica]) {
    let members = BTreeMap::from_iter(voters.iter().map(|it| (it.id(), it.address().to_string())));
    let ids = BTreeSet::from_iter(members.keys().copied());
    for replica in voters {
        let settled = || replica.status().filter(|status| !status.is_changing);
        wait_until_eq(|| Some(settled()?.membership.voters.clone()), Some(ids.clone()));
        wait_until_eq(|| replica.members(), members.clone());
    }
}

/// Waits until a replica gives this reason for not being a member.
#[track_caller]
pub(crate) fn wait_for_reason(replica: &Replica, reason: NotMemberReason) {
    wait_until_eq(|| replica.read_stale(Numbers::clone), Err(Error::NotMember(reason)));
}

/// Waits until a replica has stopped by itself, and checks that every call says why.
#[track_caller]
pub(crate) fn wait_until_fenced(replica: &Replica, reason: FenceReason) {
    let fenced = Error::Fenced(reason);
    wait_until_eq(|| replica.read_stale(|_| ()), Err(fenced.clone()));
    assert_eq!(replica.submit(4711).wait(), Err(fenced.clone()));
    assert_eq!(replica.read(|_| ()).wait(), Err(fenced.clone()));
    assert_eq!(replica.snapshot().wait(), Err(fenced.clone()));
    assert_eq!(replica.add_voter(replica.address()).wait(), Err(fenced.clone()));
    assert_eq!(replica.wait_until_stopped().unwrap_err().downcast::<Error>().unwrap(), fenced);
    assert_eq!(replica.subscribe().changed().wait(), Err(fenced.clone()));
    assert_eq!(replica.wait_until_stopped().unwrap_err().downcast::<Error>().unwrap(), fenced);
}
