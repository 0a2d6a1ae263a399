//! Compacts the history by its number of revisions, for `history_revisions`.

use crate::database::Database;
use crate::proto::etcdserverpb::CompactRequest;
use crate::proto::kv::command::Action;
use std::sync::Arc;
use std::time::Duration;

/// The same as in etcd. Setups keep as few as 1,000 revisions, so if we compacted after every
/// write, a watch that fell a fraction of a second behind would be cancelled.
pub(crate) const PERIOD: Duration = Duration::from_secs(300);

/// While this node is the leader, compacts the history once per `period`, as a client would.
pub(crate) async fn compact_by_revisions(database: Arc<Database>, period: Duration) {
    let Some(kept) = database.config().history_revisions else { return };
    while database.is_running() {
        tokio::time::sleep(period).await;
        let Ok(latest) = database.store().map(|store| store.revision()) else { continue };
        if database.own_term().is_some() {
            // The store refuses a revision that is already compacted, which does no harm.
            let revision = latest.saturating_sub_unsigned(kept);
            let request = CompactRequest { revision, physical: false };
            database.make_own_call(Action::Compact(request)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::proto::etcdserverpb::{PutRequest, kv_client::KvClient};
    use test_support::free_address;
    use tokio::time::{sleep, timeout};

    #[tokio::test]
    async fn the_latest_revisions_are_kept() {
        let dir = test_support::dir_in_memory();
        let http = free_address();
        let node = format!("{{ name: a, id: 1, raft: '{}', http: '{http}' }}", free_address());
        let text = format!("cluster: test\nhistory_revisions: 2\nnodes: [{node}]");
        let mut config = Config::parse(&text).unwrap();
        config.data_directory = dir.path().into();
        config.bootstraps = true;
        let database = Database::start(config, "a").await.unwrap();
        let listener = tokio::net::TcpListener::bind(&http).await.unwrap();
        tokio::spawn(crate::http::serve(database.clone(), listener, std::future::pending()));
        let period = Duration::from_millis(20);
        while database.read().await.is_err() {
            sleep(period).await;
        }
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{http}")).unwrap();
        let mut client = KvClient::new(endpoint.connect_lazy());
        for _ in 0..5 {
            client.put(PutRequest { key: "a".into(), ..PutRequest::default() }).await.unwrap();
        }
        let latest = database.read().await.unwrap().revision();
        tokio::spawn(compact_by_revisions(database.clone(), period));
        let compacted = async {
            while database.store().unwrap().compacted() != latest - 2 {
                sleep(period).await;
            }
        };
        timeout(Duration::from_secs(60), compacted).await.unwrap();
        database.halt().await.unwrap();
    }
}
