use crate::db::Db;
use crate::texts::{self, Command};
use little_raft_cluster::StoreResult;
use little_raft_cluster::testing::TestCluster;
use redb::ReadableDatabase;

fn get(db: &Db, key: &str) -> Option<String> {
    texts::get(&db.database.begin_read().unwrap(), key).unwrap()
}

#[test]
fn a_text_survives_a_restart() -> StoreResult<()> {
    let mut cluster = TestCluster::on_disk(3, |dir| Db::open(&dir.join("texts.redb")));
    cluster.submit(Command::Append { key: "a".into(), text: "apple".into() })?;
    cluster.submit(Command::Append { key: "b".into(), text: "pear".into() })?;
    cluster.submit(Command::Remove { key: "b".into() })?;
    cluster.restart_all();
    assert_eq!(cluster.wait_until_converged(|db| get(db, "a"))?, Some("apple".into()));
    Ok(())
}

#[test]
fn the_command_of_a_deposed_leader_does_nothing() -> StoreResult<()> {
    let cluster = TestCluster::on_disk(3, |dir| Db::open(&dir.join("texts.redb")));
    let cluster = cluster.without_audit();
    let old = cluster.at_leader()?;
    let term = old.subscribe().changed().wait()?.term;
    cluster.partition([old.id()]);
    cluster.submit(Command::Remove { key: "leader".into() })?;
    cluster.heal();
    // Like any replica, it forwards the command to the new leader.
    let mut updates = old.subscribe();
    while updates.changed().wait()?.term == term {}
    assert!(!old.submit(Command::Announce { term, address: "old".into() }).wait()?);
    assert_eq!(cluster.read(|db| get(db, "leader"))?, None);
    Ok(())
}
