//! Background tasks. Each of them polls for something to do, and acts by proposing a command, so it
//! does not matter if leadership changes halfway through.

use crate::database::stall::StallDetector;
use crate::database::{Database, OUT_OF_SPACE, TICK, retention};
use crate::locks::expiry::is_due;
use crate::proto::kv::command::Action;
use crate::proto::kv::{Call, Expiry};
use little_raft_cluster::health::Phase;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Stops the node when a reader finds that its file is damaged. The next write would do that too,
/// but an idle cluster has none, and the node would keep leading and passing its liveness probe.
pub(super) async fn stop_if_damaged(database: Arc<Database>) {
    loop {
        sleep(TICK).await;
        if let Some(damage) = database.any_store().and_then(|store| store.damage()) {
            return database.fail(Some(damage.to_string()));
        }
    }
}

/// Keeps [`Database::has_stalled`] up to date.
pub(super) async fn detect_stalls(database: Arc<Database>) {
    let mut detector = StallDetector::default();
    while let Some(status) = database.node_status() {
        let health = &status.health;
        let is_loading =
            health.phase == Phase::Loading && health.commit > 0 && !health.is_verifying;
        let lacks_entries = health.applied < health.commit || is_loading;
        let is_behind = health.phase == Phase::Stuck || (status.leader.is_some() && lacks_entries);
        let has_stalled = detector.check(TICK, health.applied, is_behind);
        if has_stalled != database.has_stalled() {
            if has_stalled {
                log::warn!(
                    "this node is behind and is applying nothing, so clients that require a leader \
                     have to use another one; unless it is loading a snapshot, check its disk"
                );
            }
            database.has_stalled.send_replace(has_stalled);
        }
        sleep(TICK).await;
    }
}

/// Logs once when the store begins to refuse puts, and once when that ends.
pub(super) async fn log_lack_of_space(database: Arc<Database>) {
    loop {
        while !database.is_out_of_space() {
            sleep(TICK).await;
        }
        log::warn!("this node {OUT_OF_SPACE}");
        while database.is_out_of_space() || database.store().is_err() {
            sleep(TICK).await;
        }
        log::info!("this node accepts puts again");
    }
}

/// While this node is an outsider, tells its log what the operator has to do.
pub(super) async fn give_advice(database: Arc<Database>) {
    /// A wait that is over sooner than this needs no advice.
    const PERIOD: Duration = Duration::from_secs(1);
    let mut logged = None;
    loop {
        sleep(PERIOD).await;
        let notice = if database.is_outsider() { database.notice() } else { None };
        if let Some(new) = notice.as_ref().filter(|new| Some(*new) != logged.as_ref()) {
            log::warn!("{new}");
        }
        logged = notice;
    }
}

/// Expires leases while this node is the leader.
pub(super) async fn expire_leases(database: Arc<Database>) {
    loop {
        sleep(TICK).await;
        let Some(term) = database.own_term() else { continue };
        let expiry = Expiry { time: database.own_time(), term };
        if database.store().is_ok_and(|store| is_due(&store, expiry))
            && database.read().await.is_ok()
        {
            database.make_own_call(Action::ExpireLeases(expiry)).await;
        }
    }
}

/// While this node is the leader, makes the changes to the store that must not wait for a client.
pub(super) async fn maintain_store(database: Arc<Database>) {
    loop {
        sleep(TICK).await;
        if database.own_term().is_none() {
            continue;
        }
        let Some(store) = database.any_store() else { continue };
        let has_old_history = store.next_compaction().is_some_and(|due| due <= database.own_time());
        let needs_stamp = store.is_restored() || has_old_history;
        let version = store.version();
        drop(store);
        if needs_stamp {
            let call = Call::batch(Vec::new(), retention(&database.config));
            let _ = database.replica.call(|handle| handle.submit_essential(call)).await;
        } else if let Some(common) = newer_common_version(&database, version) {
            database.make_own_call(Action::RaiseVersion(common)).await;
        }
    }
}

/// The highest version that all members understand, if that is above the `current` one.
fn newer_common_version(database: &Database, current: u32) -> Option<u32> {
    let mut newer = (current.checked_add(1)?..=database.config.release).rev();
    newer.find(|version| database.do_all_understand(*version))
}
