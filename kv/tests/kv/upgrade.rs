//! Tests a rolling upgrade, with a made-up later release that adds a new action.

use crate::common::{TIMEOUT, eventually};
use bytes::Bytes;
use kv::proto::kv::command::Action;
use kv::proto::kv::outcome::Result as CommandResult;
use kv::proto::kv::{Command, Outcome};
use kv::store::{DurableStore, DurableStoreClient, Retention};
use little_raft_node::{Connect, ErrorKind, Node, NodeBuilder, Service};
use prost::Message;
use tempfile::TempDir;
use test_support::free_address;
use tokio::time::timeout;

const RETENTION: Retention = Retention { milliseconds: Retention::ANY_AGE, quota_bytes: 1 << 20 };
/// The encoding of the new action, which is field 99 with the value 1. It raises the alarm for
/// member 7.
const NEW_ACTION: [u8; 3] = [0x98, 0x06, 0x01];

/// The later release. `#[replicated]` exports only methods that are `pub`.
#[allow(unreachable_pub)]
mod next {
    use super::{Action, Bytes, Command, Message, NEW_ACTION, Retention};
    use little_raft_node::testing::run_timers;
    use little_raft_node::{Durable, Export, Records, StoreResult, replicated};
    use std::path::Path;
    use std::time::SystemTime;

    pub(super) struct DurableStore {
        pub(super) inner: kv::store::DurableStore,
    }

    fn translate(command: Bytes) -> Bytes {
        let Some(rest) = command.strip_suffix(&NEW_ACTION) else { return command };
        let action = Some(Action::ActivateAlarm(7));
        Command { action, ..Command::decode(rest).unwrap() }.encode_to_vec().into()
    }

    #[replicated(durable, version = 2)]
    impl DurableStore {
        pub fn apply(&mut self, commands: Vec<Bytes>, retention: Retention) -> Vec<Bytes> {
            self.inner.apply(commands.into_iter().map(translate).collect(), retention)
        }

        pub fn time(&self) -> u64 {
            self.inner.time()
        }

        fn next_compaction(&self) -> Option<SystemTime> {
            None
        }

        #[call_at(next_compaction)]
        fn compact_by_age(&mut self) {
            run_timers(&mut self.inner);
        }
    }

    impl Durable for DurableStore {
        fn open(dir: &Path) -> StoreResult<DurableStore> {
            Ok(DurableStore { inner: Durable::open(dir)? })
        }

        fn records(&self) -> StoreResult<Records> {
            self.inner.records()
        }

        fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
            self.inner.checkpoint(changed, removed)
        }

        fn export(&self) -> StoreResult<Export> {
            self.inner.export()
        }

        fn import(&mut self, from: &mut dyn std::io::Read) -> StoreResult<()> {
            self.inner.import(from)
        }
    }
}

/// Nodes 1 and 2 run the later release, and node 3 this one.
struct Mixed {
    new: [Node<next::DurableStore>; 2],
    old: Node<DurableStore>,
    addresses: Vec<(u64, String)>,
    dir: TempDir,
}

fn open<S: Service>(dir: &TempDir, addresses: &[(u64, String)], id: u64) -> NodeBuilder<S> {
    Node::open(dir.path().join(id.to_string())).member(id, addresses.to_vec()).bootstrap()
}

impl Mixed {
    async fn start() -> Mixed {
        let dir = TempDir::new().unwrap();
        let addresses: Vec<_> = (1..=3).map(|id| (id, free_address())).collect();
        let new = [1, 2].map(|id| open(&dir, &addresses, id).start().unwrap());
        let old: Node<DurableStore> = open(&dir, &addresses, 3).start().unwrap();
        eventually("all are members", async || old.status().health().is_ok()).await;
        let mixed = Mixed { new, old, addresses, dir };
        mixed.client().client().transfer_leadership(1).await.unwrap();
        mixed
    }

    fn client(&self) -> DurableStoreClient {
        DurableStoreClient::with(self.new[0].client().client().with_timeout(TIMEOUT))
    }

    async fn send_new_action(&self, needed_version: u32) -> CommandResult {
        let command = Command { needed_version, ..Command::default() }.encode_to_vec();
        let command = [&command[..], &NEW_ACTION].concat();
        let mut outcomes = self.client().apply(vec![command.into()], RETENTION).await.unwrap();
        Outcome::decode(outcomes.remove(0)).unwrap().result.unwrap()
    }

    async fn upgrade_third(&self) -> Node<next::DurableStore> {
        let _ = self.old.shutdown().await;
        open(&self.dir, &self.addresses, 3).start().unwrap()
    }
}

async fn has_applied_new_action(node: &Node<next::DurableStore>) {
    let applied = node.read_when(|state| state.inner.store().alarms().contains(&7).then_some(()));
    timeout(TIMEOUT, applied).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_new_action_is_refused_by_all_nodes_until_the_last_one_is_upgraded() {
    let mixed = Mixed::start().await;
    assert!(matches!(mixed.send_new_action(2).await, CommandResult::Refusal(_)));
    let applied = mixed.old.read_when(|state| (state.store().term() > 0).then_some(()));
    timeout(TIMEOUT, applied).await.unwrap().unwrap();

    let upgraded = mixed.upgrade_third().await;
    eventually("the version is raised", async || upgraded.status().version == 2).await;
    assert!(matches!(mixed.send_new_action(2).await, CommandResult::Done(_)));
    has_applied_new_action(&upgraded).await;
}

#[tokio::test]
async fn an_old_node_stops_at_an_action_that_it_does_not_know_and_catches_up_when_upgraded() {
    let mixed = Mixed::start().await;
    assert!(matches!(mixed.send_new_action(0).await, CommandResult::Done(_)));
    let error = timeout(TIMEOUT, mixed.old.stopped()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::MachineFailed);
    has_applied_new_action(&mixed.upgrade_third().await).await;
}
