//! All that it takes to replicate the flags: each shard is a Raft group of its own.

use crate::flags::{Change, Conflict, Flags};
use futures_util::stream::{self, Stream};
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::{Config, Error, Handle, Host, State};
use std::io;

impl State for Flags {
    type Command = (String, Change);
    type Outcome = Result<(), Conflict>;

    fn apply(&mut self, (name, change): Self::Command) -> Self::Outcome {
        self.change(name, change)
    }
}

pub(crate) type Shard = Handle<Flags>;

pub(crate) fn group_name(number: usize) -> String {
    format!("flags-{number}")
}

pub(crate) fn start(host: &Host, count: usize, config: &Config) -> io::Result<Vec<Shard>> {
    let start = |number| host.start(&group_name(number), config.clone(), Flags::default());
    (0..count).map(start).collect()
}

/// The shard that holds a flag. All processes must agree on that, so the number of shards is fixed.
pub(crate) fn shard_of<'a>(shards: &'a [Shard], name: &str) -> &'a Shard {
    &shards[crc32fast::hash(name.as_bytes()) as usize % shards.len()]
}

/// Yields a shard's flags now, and again whenever they or its leader may have changed.
pub(crate) fn watch(shard: Shard) -> impl Stream<Item = Flags> {
    stream::unfold((shard.subscribe(), shard), async |(mut subscription, shard)| {
        loop {
            subscription.changed().await.ok()?;
            if let Ok(flags) = shard.read_at(shard.bookmark(), Flags::clone).await {
                return Some((flags, (subscription, shard)));
            }
        }
    })
}

/// Resolves when a shard has stopped, and says why. A removal is no failure, because this process
/// may still be a member of the other shards.
pub(crate) async fn stopped(shard: Shard) -> io::Result<()> {
    let mut subscription = shard.subscribe();
    while subscription.changed().await.is_ok() {}
    let is_removed = subscription.changed().await == Err(Error::Fenced(FenceReason::Removed));
    // The replica has stopped by now, so this hardly blocks.
    if is_removed { Ok(()) } else { shard.wait_until_stopped() }
}
