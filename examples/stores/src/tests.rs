use crate::lmdb::Lmdb;
use crate::rocks::Rocks;
use crate::texts::{Command, Texts};
use little_raft_cluster::StoreResult;
use little_raft_cluster::testing::TestCluster;

fn audit<S: Texts>() -> StoreResult<()> {
    let mut cluster = TestCluster::on_disk(3, S::open);
    cluster.submit(Command::Append { key: "a".into(), text: "apple".into() })?;
    cluster.submit(Command::Append { key: "b".into(), text: "pear".into() })?;
    cluster.submit(Command::Remove { key: "b".into() })?;
    cluster.restart_all();
    assert_eq!(cluster.wait_until_converged(|db| db.get("a").unwrap())?, Some("apple".into()));
    Ok(())
}

#[test]
fn lmdb_passes_the_audit() -> StoreResult<()> {
    audit::<Lmdb>()
}

#[test]
fn rocksdb_passes_the_audit() -> StoreResult<()> {
    audit::<Rocks>()
}

#[test]
fn the_glue_stays_short() {
    for glue in [include_str!("lmdb.rs"), include_str!("rocks.rs")] {
        let lines = glue.lines().filter(|line| !line.is_empty() && !line.starts_with("use "));
        assert!(lines.count() <= 80);
    }
}
