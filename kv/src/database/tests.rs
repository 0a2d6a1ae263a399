//! Tests that reach into the store of a running node, and what they need for that.

use super::{Database, Failure};
use crate::config::Config;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::proto::kv::Command;
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::store::own_command;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use test_support::{dir_in_memory, free_address};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

impl Database {
    /// Starts a cluster of one node, and waits until it serves.
    pub(crate) async fn start_alone(dir: &Path, change: impl FnOnce(&mut Config)) -> Arc<Database> {
        let node = format!("{{ name: a, id: 1, raft: '{}', http: 'a:2379' }}", free_address());
        let mut config = Config::parse(&format!("cluster: test\nnodes: [{node}]")).unwrap();
        config.data_directory = dir.into();
        config.bootstraps = true;
        change(&mut config);
        let database = Database::start(config, "a").await.unwrap();
        while database.read().await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
        database
    }

    /// Keeps the apply thread from changing the store, until you drop the result.
    pub(crate) async fn block_store(self: &Arc<Self>) -> mpsc::Sender<()> {
        let (release, released) = mpsc::channel();
        let (has_blocked, blocked) = oneshot::channel();
        let database = self.clone();
        std::thread::spawn(move || {
            let wait = |_: &_| {
                has_blocked.send(()).unwrap();
                let _ = released.recv();
            };
            database.replica.handle().unwrap().read_stale(wait).unwrap();
        });
        blocked.await.unwrap();
        release
    }

    /// Returns the revision of the write.
    async fn put(&self, bytes: usize) -> Result<i64, Failure> {
        let put =
            PutRequest { key: "key".into(), value: vec![0; bytes].into(), ..Default::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = Action::Txn(TxnRequest { success, ..TxnRequest::default() });
        let command = Command { response_limit: 1000, ..own_command(txn) };
        match self.write(&command, None).await? {
            CommandResult::Txn(response) => Ok(response.header.unwrap().revision),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn small_writes_do_not_wait_behind_a_flood_of_large_ones() {
    let dir = dir_in_memory();
    let is_patient = |config: &mut Config| config.request_timeout = Duration::from_secs(60);
    let database = Database::start_alone(dir.path(), is_patient).await;
    let release = database.block_store().await;
    let mut large = pin!(join_all((0..20).map(|_| database.put(1 << 20))));
    let mut small = pin!(database.put(1));
    // Each write is in its queue once it has been polled.
    assert!(large.as_mut().now_or_never().is_none() && small.as_mut().now_or_never().is_none());
    drop(release);

    let small = small.await.unwrap();
    let ahead = large.await.into_iter().filter(|it| *it.as_ref().unwrap() < small).count();
    assert!(ahead <= 5, "{ahead} large writes were ahead of it");
    database.halt().await.unwrap();
}

#[tokio::test]
async fn a_flood_of_large_writes_gets_etcds_error_for_too_many_requests() {
    let dir = dir_in_memory();
    let is_hasty = |config: &mut Config| config.request_timeout = Duration::from_secs(1);
    let database = Database::start_alone(dir.path(), is_hasty).await;
    let release = database.block_store().await;
    let results = join_all((0..20).map(|_| database.put(1 << 20))).await;
    let status = tonic::Status::from(results[19].clone().unwrap_err());
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    assert_eq!(status.message(), "etcdserver: too many requests");
    drop(release);
    let _ = database.halt().await;
}

#[tokio::test]
async fn an_idle_node_stops_when_a_reader_finds_its_file_damaged() {
    let dir = dir_in_memory();
    let database = Database::start_alone(dir.path(), |_| {}).await;
    // The announcement is the last write of an idle node.
    let mut changes = database.follow();
    while !database.store().is_ok_and(|store| store.nodes().contains_key(&1)) {
        changes.changed().await.unwrap();
    }
    let store = database.store().unwrap();
    store.inject_panic();
    assert!(store.used_file_bytes().is_err());
    assert!(database.store().is_err());
    let mut has_stopped = database.has_stopped.subscribe();
    let stopping = has_stopped.wait_for(|has_stopped| *has_stopped);
    timeout(Duration::from_secs(60), stopping).await.unwrap().unwrap();
    assert!(database.stop().await.unwrap_err().to_string().contains("corrupt"));
}
