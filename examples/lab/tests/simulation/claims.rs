//! Reads the answers to "Why?" as a visitor would, and compares them with the world.

use lab::simulation::action::LinkState;
use lab::simulation::why::{answers, why_entry};
use lab::simulation::world::World;
use std::collections::BTreeSet;

fn numbers(text: &str) -> Vec<usize> {
    text.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect()
}

/// Panics if the lab says something false, or leaves out why there is no leader.
pub(crate) fn check(world: &World, link: &str) {
    for answer in answers(world) {
        let (title, all) = (&answer.title, answer.text.join(" "));
        let mut named_cuts = BTreeSet::new();
        for sentence in &answer.text {
            let is_true = is_true(world, title, sentence, &mut named_cuts);
            let has_gap = [" .", "  ", " ,"].iter().any(|gap| sentence.contains(gap));
            assert!(is_true && !has_gap, "{link}: {title} {sentence}");
        }
        if title == "Why is there no leader?" {
            let cuts = world.links.iter().filter(|(_, state)| **state == LinkState::Cut);
            assert!(cuts.map(|(link, _)| link).eq(&named_cuts), "{link}: {all}");
            for node in world.nodes.iter().filter(|node| !node.is_working()) {
                assert!(all.contains(&format!("Replica {} is ", node.id)), "{link}: {all}");
            }
        }
    }
    let titles = String::from_iter(answers(world).into_iter().map(|answer| answer.title));
    for (node, raft) in world.nodes.iter().map(|node| (node, node.known())) {
        let Some(id) = raft.log.id(raft.log.last().index).filter(|id| *id != raft.log.base) else {
            continue;
        };
        let text = why_entry(world, node, id).text.join(" ");
        let is_known = world.running().any(|it| it.commit >= id.index && it.log.contains(id));
        assert!(!is_known || text.contains("It is committed"), "{link}: {text}");
        assert_eq!(text.contains("has applied"), id.index <= raft.applied, "{link}: {text}");
        assert!(text.contains("It is committed") || titles.contains("not committed"), "{link}");
    }
}

fn is_true(
    world: &World, title: &str, sentence: &str, named_cuts: &mut BTreeSet<(usize, usize)>,
) -> bool {
    let ids = numbers(sentence);
    let node = || world.node(ids[0]).unwrap();
    let says = |words: &str| sentence.contains(words);
    if says("cut off from") || says("cannot send to") || says("cannot hear") {
        let out = ids[1..].iter().filter(|_| !says("cannot hear")).map(|to| (ids[0], *to));
        let back = ids[1..].iter().filter(|_| !says("cannot send")).map(|from| (*from, ids[0]));
        named_cuts.extend(out.chain(back));
        named_cuts.iter().all(|(from, to)| world.link(*from, *to) == LinkState::Cut)
    } else if says(" is down.") {
        node().raft.is_none()
    } else if says(" is paused.") {
        node().is_paused
    } else if says("voted for it") {
        // The configuration may have changed since, so any that the leader has had will do.
        let leader = world.leader().unwrap();
        let committed = world.monitor.invariants.committed().map(|it| &it.membership);
        let mut all = leader.log.memberships_from(leader.log.base.index).chain(committed);
        all.any(|members| members.reached_by_quorum(|id| ids[1..].contains(&id)))
    } else if says("has given its vote") {
        (node().known().term, node().known().voted_for) == (ids[1], Some(ids[2]))
    } else if says("is more up to date") {
        node().known().log.last() > world.node(numbers(title)[0]).unwrap().known().log.last()
    } else if says("because it is the leader") {
        world.leaders().any(|leader| leader.id == ids[0])
    } else if says("it is on the disk of") {
        let holders = sentence.split("disk of").nth(1).unwrap().split('.').next().unwrap();
        numbers(holders).iter().all(|id| world.node(*id).unwrap().disk.is_some())
    } else {
        true
    }
}
