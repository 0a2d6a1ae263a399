//! New addresses for replicas that keep their data.

use crate::operator::*;
use crate::proxy::proxy;
use crate::streams::Switchboard;
use crate::support::*;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::error::{FenceReason, NotMemberReason};
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Error, Host};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

#[test]
fn a_new_port_behind_a_name_another_case_and_a_final_dot_need_nothing() {
    let mut disks = Disks::new(2, 0);
    // Each connection of a switchboard goes to another port.
    let board = Switchboard::default();
    let start = |disks: &Disks, id, name| {
        let host = Host::open_with(disks.dir(id), CLUSTER, name, board.transport()).unwrap();
        (run(&host, "main", &disks.config), board.plug(&host))
    };
    disks.config.seeds = vec!["db-1.example:7000".into(), "db-2.example:7000".into()];
    let (one, _plug) = start(&disks, 1, "db-1.example:7000");
    disks.config.seeds = vec!["DB-1.example.:7000".into(), "db-2.EXAMPLE:7000".into()];
    let (two, plug) = start(&disks, 2, "db-2.example:7000");
    write(&two, 0..5);
    let id = two.id();
    drop((two, plug));

    let (two, _plug) = start(&disks, 2, "DB-2.Example.:7000");
    assert_eq!(two.id(), id);
    assert_has(&two, 0..5);
    insist(|| one.transfer_leadership("Db-2.example.:7000").wait());
}

#[test]
fn a_final_dot_does_no_harm_where_only_the_name_without_it_resolves() {
    let mut disks = Disks::new(2, 0);
    disks.config.seeds = vec!["db-1.:7000".into(), "db-2.:7000".into()];
    let board = Switchboard::default();
    let hosts = [1, 2].map(|id| {
        let board = board.clone();
        let transport = Transport::custom(move |name| {
            if name.contains(".:") { Err(ErrorKind::NotFound.into()) } else { board.dial(name) }
        });
        let transport = transport.with_secret("none").unwrap();
        Host::open_with(disks.dir(id), CLUSTER, &format!("db-{id}:7000"), transport).unwrap()
    });
    let _plugs = hosts.each_ref().map(|host| board.plug(host));
    let replicas = hosts.each_ref().map(|host| run(host, "main", &disks.config));
    write(&replicas[0], 0..5);
}

#[test]
fn a_member_moves_with_its_data_and_needs_no_snapshot() {
    let disks = Disks::new(3, 1);
    // No entry has this text, so it can only travel in a snapshot.
    let text = "A".repeat(1 << 20);
    let [one, two, three] = [1, 2, 3].map(|id| disks.try_start(id, Text(text.clone())).unwrap());
    insist(|| three.read(|_| ()).wait());
    drop(three);

    let received = Arc::new(AtomicUsize::new(0));
    let meter = received.clone();
    let count = Arc::new(move |_, bytes: &mut Vec<u8>| _ = meter.fetch_add(bytes.len(), SeqCst));
    let address = proxy(disks.address(4).into(), count);
    let transport = Transport::tcp_at(disks.address(4));
    let host = Host::open_with(disks.dir(3), CLUSTER, &address, transport).unwrap();
    let moved = host.start("main", disks.config.clone(), Text::default()).unwrap();
    let reason = NotMemberReason::Moved { from: disks.address(3).into() };
    assert_eq!(moved.read(|_| ()).wait(), Err(Error::NotMember(reason)));

    insist(|| one.add_voter(&address).wait());
    assert!(insist(|| moved.read(|read| read.0 == text).wait()));
    assert!(received.load(SeqCst) < text.len());
    let voters = [one.id(), two.id(), moved.id()].into();
    assert_eq!(moved.status().unwrap().membership.members(), voters);
}

#[test]
fn a_member_moves_by_itself_and_back_if_it_may_replace_its_former_self() {
    let mut disks = Disks::new(3, 1);
    disks.config = disks.config.replacing();
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    drop(three);
    for (from, to) in [(3, 4), (4, 3)] {
        fs::rename(disks.dir(from), disks.dir(to)).unwrap();
        let moved = disks.boot(to);
        wait_for_voters(&[&one, &two, &moved]);
        assert_has(&moved, 0..5);
    }
}

#[test]
fn the_original_is_fenced_when_a_copy_has_taken_its_place() {
    let disks = Disks::new(3, 1);
    let [one, two, three] = disks.bootstrap();
    write(&three, 0..5);
    drop(three);
    Image::of(&disks.dir(3)).write_to(&disks.dir(4));
    let [original, copy] = [3, 4].map(|id| disks.boot(id));
    add(&one, &copy);
    wait_until_fenced(&original, FenceReason::Removed);
    wait_for_voters(&[&one, &two, &copy]);
    assert_has(&copy, 0..5);
}

#[test]
fn a_renamed_sole_replica_is_recovered_and_restored() {
    let disks = Disks::new(1, 1);
    write(&disks.boot(1), 0..50);
    fs::rename(disks.dir(1), disks.dir(2)).unwrap();
    let moved = Error::NotMember(NotMemberReason::Moved { from: disks.address(1).into() });
    assert!(moved.to_string().contains("`recover`"));
    assert_eq!(disks.boot_with(2, disks.listing(&[2])).submit(100).wait(), Err(moved));

    let recovered =
        recover([disks.dir(2)], "main", Recovery::from_quorum(), |_| Ok(Numbers::default()))
            .unwrap();
    let [renamed] = disks.restore([2], &recovered.state);
    write(&renamed, 50..55);
    drop(renamed);
    assert_has(&disks.boot_with(2, disks.listing(&[2])), 0..55);
}

/// Three stopped directories. All have the first 10 writes, but only 1 and 2 have all 50.
fn with_a_laggard(others: usize) -> Disks {
    let disks = Disks::new(3, others);
    let [one, _two, three] = disks.bootstrap();
    write(&three, 0..10);
    drop(three);
    write(&one, 10..50);
    disks
}

fn recover_from(dirs: &[PathBuf]) -> Result<Numbers, ErrorKind> {
    recover(dirs, "main", Recovery::from_quorum(), |_| Ok(Numbers::default()))
        .map(|found| found.state)
        .map_err(|error: io::Error| error.kind())
}

#[test]
fn a_renamed_quorum_is_recovered_and_restored() {
    let disks = with_a_laggard(3);
    for id in [1, 2, 3] {
        fs::rename(disks.dir(id), disks.dir(id + 3)).unwrap();
    }
    let renamed = [4, 5, 6].map(|id| disks.boot_with(id, disks.listing(&[4, 5, 6]).replacing()));
    for (id, replica) in (1..).zip(renamed) {
        wait_for_reason(&replica, NotMemberReason::Moved { from: disks.address(id).into() });
    }

    let state = recover_from(&[disks.dir(6), disks.dir(5)]).unwrap();
    let restored = disks.restore([4, 5, 6], &state);
    assert_has(&restored[2], 0..50);
    wait_for_voters(&restored.each_ref());
}

#[test]
fn terms_grow_across_a_restore_and_earlier_bookmarks_are_refused() {
    let disks = Disks::new(2, 1);
    let old: [Replica; 2] = disks.bootstrap();
    let bookmark = old[0].bookmark();
    old.iter().cycle().take(6).for_each(make_leader);
    let term = old[1].health().term;
    drop(old);

    let [restored] = disks.restore([3], &recover_from(&[disks.dir(1), disks.dir(2)]).unwrap());
    write(&restored, 0..5);
    assert!(wait_for_status(&restored, |status| status.leader.is_some()).term > term);
    assert_eq!(restored.read_at(bookmark, |_| ()).wait(), Err(Error::ForeignBookmark));
    assert_eq!(restored.read_at(restored.bookmark(), |_| ()).wait(), Ok(()));
}

#[test]
fn recovery_takes_the_newest_log_of_any_quorum_and_changes_nothing() {
    let disks = with_a_laggard(0);
    let images = || [1, 2, 3].map(|id| Image::of(&disks.dir(id)));
    let before = images();
    for quorum in [[1, 2], [1, 3], [3, 1], [2, 3], [3, 2]] {
        assert_eq!(recover_from(&quorum.map(|id| disks.dir(id))), Ok(numbers(0..50)));
    }
    assert!(images() == before);
}

#[test]
fn recovery_refuses_a_minority_unless_it_may_lose_writes() {
    let disks = with_a_laggard(2);
    let laggard = disks.dir(3);
    let copy = disks.dir(4);
    Image::of(&laggard).write_to(&copy);
    let empty = disks.dir(5);
    drop(disks.boot(5));
    assert_eq!(recover_from(&[disks.dir(1)]), Err(ErrorKind::InvalidInput));
    for padding in [laggard.clone(), copy, empty] {
        assert_eq!(recover_from(&[laggard.clone(), padding]), Err(ErrorKind::InvalidInput));
    }
    let recovered =
        recover([laggard], "main", Recovery::accepting_loss(), |_| Ok(Numbers::default())).unwrap();
    assert_eq!(recovered.state, numbers(0..10));
}

#[test]
fn recovery_does_not_pass_over_a_mistyped_path() {
    let disks = with_a_laggard(0);
    let dirs = [disks.dir(1).with_file_name("mistyped"), disks.dir(3)];
    let error =
        recover(&dirs, "main", Recovery::accepting_loss(), |_| Ok(Numbers::default())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[test]
fn recovery_does_not_count_a_directory_that_another_one_knows_to_be_rolled_back() {
    let disks = Disks::new(2, 0);
    drop(disks.bootstrap::<Numbers, 2>());
    let old = Image::of(&disks.dir(2));
    let [one, two] = disks.bootstrap();
    write(&two, 0..5);
    // This only returns once replica 1 has had an answer from the new incarnation of replica 2.
    add(&one, &two);
    write(&one, 5..10);
    drop((one, two));
    old.write_to(&disks.dir(2));
    assert_eq!(recover_from(&[disks.dir(1), disks.dir(2)]), Err(ErrorKind::InvalidInput));
}

#[test]
fn recovery_refuses_the_directories_of_different_groups_of_one_name() {
    let disks = Disks::new(1, 1);
    write(&disks.boot(1), 0..5);
    write(&disks.boot_with(2, disks.listing(&[2])), 100..110);
    let dirs = [disks.dir(1), disks.dir(2)];
    assert_eq!(recover_from(&dirs), Err(ErrorKind::InvalidInput));
    let error =
        recover(&dirs, "main", Recovery::accepting_loss(), |_| Ok(Numbers::default())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}
