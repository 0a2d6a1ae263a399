//! Tests a rolling upgrade, with a made-up later release.

use crate::common::{Cluster, eventually};
use bytes::Bytes;
use kv::proto::kv::call::Content;
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as CommandResult;
use kv::proto::kv::{Call, Command};
use kv::store::{DurableStore, RELEASE, Retention};
use little_raft_cluster::{Config, Handle, Host, Position, SnapshotWriter, Store, StoreResult};
use prost::Message;
use std::io::Read;
use tempfile::TempDir;
use test_support::free_address;

/// The encoding of a new action, which is field 99 with the value 1. It raises the alarm for member
/// 7.
const NEW_ACTION: [u8; 3] = [0x98, 0x06, 0x01];

fn raise_alarm() -> Command {
    Command { action: Some(Action::ActivateAlarm(7)), ..Command::default() }
}

#[tokio::test]
async fn a_new_action_is_refused_by_all_nodes_until_the_last_one_is_upgraded() {
    let mut cluster = Cluster::start(3).await;
    let command = Command { needed_version: RELEASE + 1, ..raise_alarm() };
    cluster.config.release = RELEASE + 1;
    for index in 0..3 {
        // An upgraded leader must not go ahead without the others.
        let transfer = async || {
            let path = "/v3/maintenance/transfer-leadership";
            cluster.post(0, path, r#"{"targetID": 1}"#).await.status == 200
        };
        eventually("node1 leads", transfer).await;
        for asked in 0..3 {
            eventually("it serves", async || cluster.database(asked).read().await.is_ok()).await;
            let result = cluster.database(asked).submit(&command).await;
            assert!(matches!(result, Ok(CommandResult::Refusal(_))), "{result:?}");
        }
        cluster.stop(index).await;
        cluster.run(index).await;
    }
    eventually("the version is raised", async || {
        matches!(cluster.database(0).submit(&command).await, Ok(CommandResult::Done(_)))
    })
    .await;
    assert!(cluster.database(2).read().await.unwrap().alarms().contains(&7));
    cluster.end().await;
}

/// The store of a later release that has forgotten `needed_version`.
struct Careless {
    inner: DurableStore,
}

impl Store for Careless {
    type Command = Call;
    type Outcome = Vec<CommandResult>;

    fn apply(&mut self, calls: little_raft_cluster::Batch<'_, Self>) -> StoreResult<()> {
        let position = calls.for_each(|mut call, term| {
            if let Some(Content::Batch(batch)) = &mut call.content {
                for command in batch.commands.iter_mut().filter(|it| **it == NEW_ACTION[..]) {
                    *command = raise_alarm().encode_to_vec().into();
                }
            }
            self.inner.execute(call, term)
        })?;
        self.inner.commit(position)
    }

    fn sync(&mut self) -> StoreResult<()> {
        self.inner.sync()
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        self.inner.snapshot()
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        self.inner.restore(from)
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        self.inner.committed()
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        self.inner.digest()
    }
}

#[test]
fn an_old_node_stops_at_an_action_that_it_does_not_know_and_catches_up_when_upgraded() {
    let dir = TempDir::new().unwrap();
    let addresses = [(); 3].map(|()| free_address());
    let mut config = Config::new(&addresses).bootstrapping();
    config.call_timeout = crate::common::TIMEOUT;
    let path = |kind: &str, index: usize| dir.path().join(format!("{kind}{index}"));
    let hosts = [0, 1, 2].map(|it| Host::open(path("raft", it), "test", &addresses[it]).unwrap());
    let open = |index| DurableStore::open(&path("store", index)).unwrap();
    let start_new = |index: usize| -> Handle<Careless> {
        hosts[index].start("kv", config.clone(), Careless { inner: open(index) }).unwrap()
    };
    let new = [0, 1].map(start_new);
    let old = hosts[2].start("kv", config.clone(), open(2)).unwrap();
    old.read_barrier().wait().unwrap();

    let retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 20 };
    let call = Call::batch(vec![Bytes::from_static(&NEW_ACTION)], retention);
    assert!(matches!(new[0].submit(call).wait().unwrap()[..], [CommandResult::Done(_)]));
    assert!(old.wait_until_stopped().unwrap_err().to_string().contains("upgrade this node"));
    drop(old);
    assert_eq!(start_new(2).read(|it| it.inner.store().alarms().contains(&7)).wait(), Ok(true));
}
