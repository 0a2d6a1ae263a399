//! Rust's etcd-client. run.sh runs this.

use etcd_client::{
    Client, Compare, CompareOp, EventType, LockOptions, PutOptions, ResignOptions, Txn, TxnOp,
};
use std::process::Command;
use std::time::Duration;
use tokio::time::timeout;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = format!("127.0.0.1:{}", std::env::var("PORT")?);
    let mut client = Client::connect([address], None).await?;
    let lease = client.lease_grant(30, None).await?.id();
    client.put("rust", "apple", Some(PutOptions::new().with_lease(lease))).await?;
    let mut events = client.watch("rust", None).await?;
    assert!(events.message().await?.is_some_and(|answer| answer.created()));
    let lock = client.lock("rust door", Some(LockOptions::new().with_lease(lease))).await?;
    let mut chair = client.campaign("rust chair", "ann", lease).await?;

    assert!(Command::new("kill-leader").status()?.success());

    let is_apple = Compare::value("rust", CompareOp::Equal, "apple");
    let change = Txn::new().when([is_apple]).and_then([TxnOp::put("rust 2", "pear", None)]);
    assert!(client.txn(change).await?.succeeded());
    assert!(timeout(Duration::from_secs(1), client.lock("rust door", None)).await.is_err());
    client.unlock(lock.key()).await?;
    client.lock("rust door", None).await?;
    assert!(client.leader("rust chair").await?.kv().is_some_and(|kv| kv.value() == b"ann"));
    let leader = chair.take_leader().ok_or("the campaign has no key")?;
    client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert!(renewals.message().await?.is_some_and(|answer| answer.ttl() == 30));
    client.lease_revoke(lease).await?;
    let answer = events.message().await?.ok_or("the watch was closed")?;
    assert_eq!(answer.events()[0].event_type(), EventType::Delete);
    Ok(())
}
