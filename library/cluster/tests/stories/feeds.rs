//! A reader of a feed sees each event once and in order, or hears why it cannot.

use crate::support::*;
use little_raft_cluster::feed::{Cursor, Feed, Page};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Error, Handle, State, backup};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Each command adds this many numbers, and the feed keeps a hundred.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Numbers {
    feed: Feed<u64>,
}

impl State for Numbers {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, count: u64) {
        (0..count).for_each(|_| self.feed.push(self.feed.end()));
        self.feed.keep_last(100);
    }
}

fn page(replica: &Handle<Numbers>, cursor: Cursor, timeout: Duration) -> Result<Page<u64>, Error> {
    replica.follow(|numbers| &numbers.feed, cursor, 4, timeout).wait()
}

#[test]
fn a_reader_goes_on_at_any_replica_and_after_restarts_until_its_events_are_trimmed() {
    let disks = Disks::new(3, 0).calm();
    let replicas = disks.bootstrap::<Numbers, 3>();
    replicas[0].submit(6).wait().unwrap();
    let first = page(&replicas[1], Cursor::default(), DEADLINE).unwrap();
    assert_eq!(first.events, [0, 1, 2, 3]);
    let (_, after_two) = first.clone().with_cursors().nth(1).unwrap();
    assert_eq!(page(&replicas[2], after_two, DEADLINE).unwrap().events, [2, 3, 4, 5]);
    let stored = format!("\u{feff}{}\r\n", first.next);

    drop(replicas);
    let replicas = disks.bootstrap::<Numbers, 3>();
    let second = page(&replicas[2], stored.parse().unwrap(), DEADLINE).unwrap();
    assert_eq!(second.events, [4, 5]);

    replicas[0].submit(101).wait().unwrap();
    let oldest = replicas[0].cursor_at(7).unwrap();
    assert_eq!(page(&replicas[0], second.next, DEADLINE), Err(Error::Trimmed { oldest }));
    assert_eq!(page(&replicas[0], Cursor::default(), DEADLINE), Err(Error::Trimmed { oldest }));
    assert_eq!(page(&replicas[0], oldest, DEADLINE).unwrap().events, [7, 8, 9, 10]);
}

#[test]
fn a_wait_ends_with_an_event_a_timeout_or_a_stop() {
    let disks = Disks::new(1, 0);
    let [replica] = disks.bootstrap::<Numbers, 1>();
    let empty = page(&replica, Cursor::default(), Duration::from_millis(20)).unwrap();
    assert_eq!((&empty.events[..], empty.next), (&[][..], replica.cursor_at(0).unwrap()));

    let start = |cursor| {
        let waiting = replica.follow(|numbers| &numbers.feed, cursor, 4, Duration::MAX);
        std::thread::spawn(|| waiting.wait())
    };
    let [first, second] = [0, 1].map(|number| start(replica.cursor_at(number).unwrap()));
    replica.submit(1).wait().unwrap();
    assert_eq!(first.join().unwrap().unwrap().events, [0]);
    drop(replica);
    assert_eq!(second.join().unwrap(), Err(Error::Stopped));
}

#[test]
fn a_cursor_from_before_a_restore_is_refused_although_its_number_exists_again() {
    let [before, after] = [(); 2].map(|()| Disks::new(1, 0));
    let [replica] = before.bootstrap::<Numbers, 1>();
    replica.submit(2).wait().unwrap();
    let file = before.dir(1).with_extension("backup");
    replica.write_backup(&file).unwrap();
    replica.submit(2).wait().unwrap();
    let cursor = page(&replica, Cursor::default(), DEADLINE).unwrap().next;

    let config = after.config.clone().restoring();
    let restored = after.host(1).start("main", config, backup::read::<Numbers>(&file).unwrap());
    let restored = restored.unwrap();
    restored.submit(10).wait().unwrap();
    let oldest = restored.cursor_at(0).unwrap();
    assert_eq!(page(&restored, cursor, DEADLINE), Err(Error::Restored { oldest }));
    let unseen = page(&restored, cursor, DEADLINE).unwrap_err().first_unseen().unwrap();
    assert_eq!(page(&restored, unseen, DEADLINE).unwrap().events, [2, 3, 4, 5]);
    assert_eq!(restored.number_in(|it| &it.feed, cursor), Err(Error::Restored { oldest }));
    assert!(matches!(restored.number_of(cursor), Err(Error::Invalid(_))));
    assert_eq!(replica.number_of(cursor), Ok(4));
}

/// Each command replaces the feed with one that has this many events.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Replaced(Feed<u64>);

impl State for Replaced {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, count: u64) {
        self.0 = Feed::default();
        (0..count).for_each(|event| self.0.push(event));
        self.0.keep_last(3);
    }
}

#[test]
fn a_cursor_does_not_fit_a_new_feed_however_long_that_is() {
    let cluster = TestCluster::of(Replaced::default(), 1);
    let replica = cluster.replica(1);
    for count in [0, 2, 3, 5, 6] {
        cluster.submit(3).unwrap();
        let feed = cluster.read(|Replaced(feed)| feed.clone()).unwrap();
        let cursor = replica.cursor_in(&feed, feed.end()).unwrap();
        assert_eq!(replica.number_in(|Replaced(feed)| feed, cursor), Ok(3));
        cluster.submit(count).unwrap();
        let error = replica.follow(|Replaced(feed)| feed, cursor, 9, DEADLINE).wait().unwrap_err();
        assert!(matches!(error, Error::Restored { .. }), "{error}");
        assert!(error.to_string().contains("replaced"), "{error}");
        assert_eq!(replica.number_in(|Replaced(feed)| feed, cursor), Err(error));
    }
}

#[test]
fn a_reader_of_a_feed_that_was_replaced_before_a_backup_has_seen_none_of_the_new_one() {
    let [before, after] = [(); 2].map(|()| Disks::new(1, 0));
    let [replica] = before.bootstrap::<Replaced, 1>();
    replica.submit(3).wait().unwrap();
    let page = replica.follow(|Replaced(feed)| feed, Cursor::default(), 9, DEADLINE).wait();
    replica.submit(2).wait().unwrap();
    let file = before.dir(1).with_extension("backup");
    replica.write_backup(&file).unwrap();

    let config = after.config.clone().restoring();
    let state = backup::read::<Replaced>(&file).unwrap();
    let restored = after.host(1).start("main", config, state).unwrap();
    let follow = |cursor| restored.follow(|Replaced(feed)| feed, cursor, 9, DEADLINE).wait();
    let unseen = follow(page.unwrap().next).unwrap_err().first_unseen().unwrap();
    assert_eq!(follow(unseen).unwrap().events, [0, 1]);
}

#[test]
fn a_wait_ends_at_a_replica_that_is_cut_off_but_outlasts_an_election() {
    let mut cluster = TestCluster::start(calm(3), Numbers::default());
    let leader = cluster.wait_for_leader().unwrap();
    let [reader, other] = [1, 2].map(|step| (leader + step - 1) % 3 + 1);
    cluster.submit(1).unwrap();
    let cursor = page(cluster.replica(reader), Cursor::default(), DEADLINE).unwrap().next;
    let waiting = cluster.replica(reader).follow(|it| &it.feed, cursor, 4, DEADLINE);
    let waiting = std::thread::spawn(|| waiting.wait());
    cluster.replica(leader).transfer_leadership(&other.to_string()).wait().unwrap();
    cluster.submit(1).unwrap();
    let cursor = waiting.join().unwrap().unwrap().next;

    cluster.crash(leader);
    cluster.crash(other);
    let replica = cluster.replica(reader);
    assert_eq!(page(replica, cursor, Duration::MAX), Err(Error::CutOff));
    assert_eq!(page(replica, cursor, Duration::ZERO), Err(Error::CutOff));
    assert_eq!(page(replica, Cursor::default(), DEADLINE).unwrap().events, [0, 1]);
    let mut subscription = replica.subscribe();
    wait_until("the error", || subscription.changed_within(DEADLINE).wait() == Err(Error::CutOff));
    cluster.restart(other);
    wait_until("a leader", || page(cluster.replica(reader), cursor, Duration::ZERO).is_ok());
}

#[test]
fn a_wait_for_a_subscription_can_time_out_and_then_goes_on() {
    let mut disks = Disks::new(1, 0);
    disks.config.consistency_check_interval = None;
    let [replica] = disks.bootstrap::<Numbers, 1>();
    let mut subscription = replica.subscribe();
    let mut next = |timeout| subscription.changed_within(timeout).wait();
    wait_until("a timeout", || next(Duration::from_millis(100)) == Err(Error::Timeout));
    replica.submit(1).wait().unwrap();
    assert!(next(Duration::MAX).is_ok());
}

#[test]
fn the_feed_of_every_release_keeps_its_numbers() {
    let write = |dir: &std::path::Path| {
        let mut numbers = Numbers::default();
        numbers.apply(103);
        backup::write(dir.join("backup"), &numbers).unwrap();
    };
    for dir in test_support::fixtures("feed", write) {
        let Numbers { feed } = backup::read_exactly(dir.path().join("backup")).unwrap();
        assert!(feed.start() == 3 && feed.iter().copied().eq(3..103));
    }
}
