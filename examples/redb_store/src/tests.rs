use crate::db::Db;
use crate::texts::{self, Command};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Config, Host, Store, StoreResult};
use redb::ReadableDatabase;
use std::fs;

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

#[test]
fn a_slow_backup_beside_writes_does_not_multiply_the_file() -> StoreResult<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("texts.redb");
    let host = Host::open(dir.path().join("raft"), "texts", "127.0.0.1:0")?;
    let config = Config::new([host.address()]).bootstrapping();
    let replica = host.start("texts", config, Db::open(&file)?)?;
    let append = |row: usize, text: &str| {
        replica.submit(Command::Append { key: row.to_string(), text: text.into() }).wait()
    };
    for row in 0..200 {
        append(row, &"x".repeat(2000))?;
    }
    replica.snapshot().wait()?;
    let size_at_rest = fs::metadata(&file)?.len();

    // The first view begins just after a `sync`, and the second after commits that are not durable.
    for _ in 0..2 {
        let _view = replica.read(Db::snapshot).wait()??;
        for number in 0..500 {
            append(number % 20, "")?;
        }
    }
    let size = fs::metadata(&file)?.len();
    assert!(size <= 4 * size_at_rest, "the file has grown from {size_at_rest} to {size} bytes");
    Ok(())
}
