//! Lessons of about a minute each. A lesson sets up a situation, explains it step by step, and then
//! leaves the cluster for the visitor to play with.
//!
//! Each step's `holds` checks all that its `text` says about the cluster, because the page shows the
//! text exactly while that is true.

use super::action::{Action, CrashPoint, LinkState};
use super::node::Replica;
use super::words::changes_voters;
use super::world::{Lesson, Step, World};
use little_raft::{Body, Membership, ReplicaID, Role, Term};
use std::collections::BTreeSet;

/// The lesson with this name.
pub fn find(name: &str) -> Option<&'static Lesson> {
    LESSONS.iter().find(|lesson| lesson.name == name)
}

/// Whether a replica runs, and passes a test.
fn is(world: &World, id: ReplicaID, test: impl Fn(&Replica) -> bool) -> bool {
    world.running().any(|raft| raft.id == id && test(raft))
}

fn is_new(world: &World) -> bool {
    world.running().all(|raft| raft.term == 0 && matches!(raft.role, Role::Follower))
}

fn leads(world: &World, id: ReplicaID) -> bool {
    world.leaders().any(|leader| leader.id == id)
}

fn asks_for_pre_votes(world: &World, id: ReplicaID, term: Term) -> bool {
    is(world, id, |raft| {
        raft.term == term && matches!(raft.role, Role::Candidate { pre_vote: true, .. })
    })
}

/// Whether a replica is a candidate in term 1, with the votes of exactly these replicas.
fn has_votes(world: &World, id: ReplicaID, voters: &[ReplicaID]) -> bool {
    is(world, id, |raft| match &raft.role {
        Role::Candidate { pre_vote: false, votes, .. } => raft.term == 1 && votes.iter().eq(voters),
        _ => false,
    })
}

/// Whether there is a leader, and all replicas have applied its whole log.
fn all_agree(world: &World) -> bool {
    let Some(last) = world.leader().map(|leader| leader.log.last().index) else { return false };
    world.nodes.iter().all(|node| is(world, node.id, |raft| raft.applied == last))
}

fn leads_calmly(world: &World, id: ReplicaID) -> bool {
    leads(world, id) && all_agree(world)
}

/// The leader that has replaced replica 1, once it has committed its whole log.
fn successor(world: &World) -> Option<ReplicaID> {
    let leader = world.leader().filter(|it| it.id != 1 && it.commit == it.log.last().index);
    leader.map(|leader| leader.id)
}

fn has_state(world: &World, id: ReplicaID, letters: &str) -> bool {
    world.node(id).is_some_and(|node| node.state == letters)
}

/// The replicas that have persisted this letter, and still have it in their logs.
fn holders(world: &World, letter: &str) -> Vec<ReplicaID> {
    let has_it = |raft: &Replica| {
        let mut entries = (1..=raft.log.durable).filter_map(|index| raft.log.entry(index));
        entries.any(|entry| *entry.transitions == [letter])
    };
    world.nodes.iter().filter(|node| has_it(&node.known())).map(|node| node.id).collect()
}

fn has_noted(world: &World, words: &str) -> bool {
    world.notes.iter().any(|note| note.text.contains(words))
}

fn has_waiting_read(world: &World, id: ReplicaID) -> bool {
    world.node(id).is_some_and(|node| node.confirmers_of_read().is_some())
}

/// The latest configuration of replica 1, and whether that is committed.
fn members(world: &World, test: impl Fn(&Membership, bool) -> bool) -> bool {
    is(world, 1, |raft| {
        let latest = raft.log.membership();
        test(latest, raft.log.membership_at(raft.commit) == latest)
    })
}

/// Cuts the links between a replica and these others, in both directions.
fn cut(id: ReplicaID, others: &[ReplicaID]) -> Vec<Action> {
    let links = others.iter().flat_map(|other| [(id, *other), (*other, id)]);
    links.map(|(from, to)| Action::Link(from, to, LinkState::Cut)).collect()
}

fn is_cut_off(world: &World, id: ReplicaID) -> bool {
    let is_cut = |other| [world.link(id, other), world.link(other, id)] == [LinkState::Cut; 2];
    world.nodes.iter().all(|node| node.id == id || is_cut(node.id))
}

/// Crashes replica 1, and lets only replica 5 reach a quorum.
fn make_way_for_5() -> Vec<Action> {
    let crash = vec![Action::Crash(1, CrashPoint::Now)];
    [crash, cut(2, &[3, 4, 5]), cut(3, &[4]), [3, 4, 5].map(Action::Timeout).into()].concat()
}

fn nothing(_: &World) -> Vec<Action> {
    Vec::new()
}

fn heal(_: &World) -> Vec<Action> {
    vec![Action::Heal]
}

fn write_at_successor(world: &World) -> Vec<Action> {
    successor(world).map(Action::Write).into_iter().collect()
}

/// The first step of a lesson that needs replica 1 to lead.
const fn introduction(text: &'static str) -> Step {
    Step { text, holds: is_new, next: "replica 1 is elected.", actions: nothing }
}

/// The step after the [`introduction`].
const fn under_replica_1(next: &'static str, actions: fn(&World) -> Vec<Action>) -> Step {
    let text = "Replica 1 leads, and all replicas have applied its empty first entry.";
    Step { text, holds: |world| leads_calmly(world, 1), next, actions }
}

/// All lessons, in the recommended order.
pub static LESSONS: &[Lesson] = &[
    Lesson {
        name: "election",
        title: "An election",
        section: "§5.2, thesis §9.6",
        replicas: 5,
        first_candidates: &[3],
        limit: 100,
        steps: &[
            Step {
                text: "Five replicas have just started, and there is no leader yet. The ring around \
                       each replica is its election timer.",
                holds: is_new,
                next: "the first replica whose timer ends campaigns.",
                actions: nothing,
            },
            Step {
                text: "The timer of replica 3 has ended, and it asks whether it would win an \
                       election. This is the pre-vote. It changes nothing, so a replica with a bad \
                       connection does no harm with it.",
                holds: |world| asks_for_pre_votes(world, 3, 0),
                next: "it collects answers until it has a quorum, which is a majority of the \
                       voters.",
                actions: nothing,
            },
            Step {
                text: "A quorum has granted the pre-vote. So replica 3 has started term 1, has \
                       voted for itself, and asks the others for their votes.",
                holds: |world| has_votes(world, 3, &[3]),
                next: "each of the others persists its one vote of this term, and only then \
                       answers.",
                actions: nothing,
            },
            Step {
                text: "Replica 3 has become the leader as soon as it had three of the five votes. It \
                       has added an empty entry to its log.",
                holds: |world| leads(world, 3),
                next: "it sends that entry to the others, and commits it once a quorum has \
                       persisted it.",
                actions: nothing,
            },
            Step {
                text: "All replicas have applied that entry. The leader keeps sending heartbeats, \
                       each of which restarts a follower's timer.",
                holds: |world| leads_calmly(world, 3),
                next: "Try to crash a leader, and see what happens when the timers end.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "split-vote",
        title: "A split vote",
        section: "§5.2",
        replicas: 4,
        first_candidates: &[1, 2],
        limit: 100,
        steps: &[
            Step {
                text: "With four replicas, a quorum is three. The timers of replicas 1 and 2 are \
                       about to end at the same time.",
                holds: is_new,
                next: "two links become slow, so that replica 3 hears replica 1 first, and replica \
                       4 hears replica 2 first.",
                actions: |_| {
                    vec![Action::Link(1, 4, LinkState::Slow), Action::Link(2, 3, LinkState::Slow)]
                },
            },
            Step {
                text: "Both have won the pre-vote, started term 1, and voted for themselves. Each \
                       needs two more votes.",
                holds: |world| has_votes(world, 1, &[1]) && has_votes(world, 2, &[2]),
                next: "the other two replicas vote.",
                actions: nothing,
            },
            Step {
                text: "Each has two votes, so nobody can win term 1.",
                holds: |world| has_votes(world, 1, &[1, 3]) && has_votes(world, 2, &[2, 4]),
                next: "the links are repaired, and all wait for a timer to end. Timers have random \
                       lengths, so a second tie is unlikely.",
                actions: heal,
            },
            Step {
                text: "There is a leader, in a later term. With an odd number of voters, two \
                       candidates cannot tie. Nor does a fourth replica make a cluster safer: with \
                       three or with four, it survives one crash.",
                holds: |world| world.leader().is_some_and(|leader| leader.term > 1),
                next: "Try to crash one replica, and then another.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "lost-leader",
        title: "A lost leader with uncommitted entries",
        section: "§5.3, §5.4.1",
        replicas: 5,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            introduction("What becomes of a write that a leader has accepted, but cannot pass on?"),
            under_replica_1("it loses all its links, and A and B are written there.", |_| {
                [cut(1, &[2, 3, 4, 5]), vec![Action::Write(1); 2]].concat()
            }),
            Step {
                text: "Replica 1 is cut off, but still leads its term. It has A and B in its log, \
                       and cannot commit them, because no quorum can persist them. So the client has \
                       no answer.",
                holds: |world| {
                    leads(world, 1) && is_cut_off(world, 1) && holders(world, "B") == [1]
                },
                next: "the others miss its heartbeats.",
                actions: nothing,
            },
            Step {
                text: "The others have elected a new leader, and replica 1 has not heard of it.",
                holds: |world| successor(world).is_some() && is(world, 1, |raft| raft.term == 1),
                next: "C is written at the new leader.",
                actions: write_at_successor,
            },
            Step {
                text: "A quorum has persisted C, so C is committed. Replica 1 still has A and B.",
                holds: |world| {
                    successor(world).is_some_and(|id| has_state(world, id, "C"))
                        && holders(world, "B") == [1]
                },
                next: "the links are repaired. The new leader finds the index at which the logs \
                       differ, and replaces what replica 1 has from there on.",
                actions: heal,
            },
            Step {
                text: "All logs are the same. A and B are gone, but no client was told that they were \
                       done. C was committed, so it cannot be lost.",
                holds: |world| all_agree(world) && has_state(world, 1, "C"),
                next: "Try to lose C, with any crashes and cuts that you like.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "figure-8",
        title: "Figure 8: a quorum is not always enough",
        section: "§5.4.2",
        replicas: 5,
        first_candidates: &[1],
        // The old entry must arrive before the new one.
        limit: 1,
        steps: &[
            introduction(
                "Figure 8 of the Raft paper shows why a leader must not commit every entry that a \
                 quorum has persisted.",
            ),
            under_replica_1(
                "it loses all links except the one to replica 2, and A is written there.",
                |_| [cut(1, &[3, 4, 5]), vec![Action::Write(1)]].concat(),
            ),
            Step {
                text: "(a) Two of five replicas have persisted A.",
                holds: |world| holders(world, "A") == [1, 2],
                next: "replica 1 crashes, and the others campaign.",
                actions: |_| make_way_for_5(),
            },
            Step {
                text: "(b) Replicas 3 and 4 don't have A, so they have voted for replica 5, which \
                       leads term 2.",
                holds: |world| leads(world, 5) && is(world, 5, |raft| raft.term == 2),
                next: "it crashes right after its next fsync.",
                actions: |_| vec![Action::Crash(5, CrashPoint::AfterFsync)],
            },
            Step {
                text: "Replica 5 has persisted its first entry, at the same index as A, and has \
                       crashed without having sent it.",
                holds: |world| world.node(5).is_some_and(|node| node.raft.is_none()),
                next: "replica 1 starts again, and wins the votes of replicas 2 and 3.",
                actions: |_| {
                    let (start, timeouts) = ([Action::Heal, Action::Restart(1)], [2, 3, 1]);
                    let timeouts = timeouts.map(Action::Timeout);
                    [start.into(), cut(4, &[1, 2, 3]), cut(2, &[3]), timeouts.into()].concat()
                },
            },
            Step {
                text: "(c) Replica 1 leads again, and knows that a quorum has persisted A. Yet it has \
                       not committed A, which is of an older term. A leader only counts the copies of \
                       its own entries.",
                holds: |world| {
                    is(world, 1, |raft| match &raft.role {
                        Role::Leader { peers, .. } => {
                            raft.commit < 2 && peers[&2].matched >= 2 && peers[&3].matched >= 2
                        }
                        _ => false,
                    })
                },
                next: "to show why, replica 1 crashes, and replica 5 starts again.",
                actions: |_| {
                    let start = vec![Action::Heal, Action::Restart(5)];
                    [start, cut(1, &[2, 3]), make_way_for_5()].concat()
                },
            },
            Step {
                text: "(d) Replica 5 leads, although it lacks A. Its last entry had a later term than \
                       A, so replicas 3 and 4 have voted for it.",
                holds: |world| leads(world, 5) && holders(world, "A") == [1, 2, 3],
                next: "the links are repaired, and replica 1 starts again.",
                actions: |_| vec![Action::Heal, Action::Restart(1)],
            },
            Step {
                text: "Replica 5 has replaced A everywhere, although a quorum had persisted it. If \
                       replica 1 had committed A, a client would have lost a write.",
                holds: |world| leads_calmly(world, 5) && holders(world, "A").is_empty(),
                next: "So a leader only commits older entries along with one of its own. That is why \
                       each new leader adds an empty entry at once.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "pre-vote",
        title: "Pre-vote and a bad link",
        section: "thesis §9.6",
        replicas: 3,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            introduction("Can a replica with bad links depose a healthy leader?"),
            under_replica_1("replica 3 loses its links.", |_| cut(3, &[1, 2])),
            Step {
                text: "Replica 3 is cut off, so its timer has ended, and it asks for pre-votes. It is \
                       still in term 1.",
                holds: |world| is_cut_off(world, 3) && asks_for_pre_votes(world, 3, 1),
                next: "its links work in one direction, and it asks again.",
                actions: |_| {
                    let links = [1, 2].map(|to| Action::Link(3, to, LinkState::Works));
                    [&links[..], &[Action::Timeout(3)]].concat()
                },
            },
            Step {
                text: "The others have got its request. They have a leader, so they have refused.",
                holds: |world| {
                    has_noted(world, "Replica 1 refuses") && has_noted(world, "Replica 2 refuses")
                },
                next: "the links are repaired.",
                actions: heal,
            },
            Step {
                text: "Replica 3 follows replica 1 again, which has led term 1 all along. Without the \
                       pre-vote, replica 3 would have started a new term at each timeout, and the \
                       leader would have had to step down.",
                holds: |world| {
                    leads(world, 1) && is(world, 3, |it| (it.leader, it.term) == (Some(1), 1))
                },
                next: "Try to cut only the link between a leader and one follower.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "joint-change",
        title: "A membership change by joint consensus",
        section: "§6",
        replicas: 3,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            introduction(
                "Replicas 1, 2 and 3 are the voters. A new one is going to replace replica 3.",
            ),
            under_replica_1("A is written, and replica 4 is added as a learner.", |_| {
                vec![Action::Write(1), Action::AddMachine]
            }),
            Step {
                text: "Replica 4 is a learner, and has the whole log. A learner has no vote, so the \
                       cluster did not depend on it while it caught up.",
                holds: |world| {
                    leads_calmly(world, 1)
                        && members(world, |it, _| {
                            it.learners.contains(&4) && it.outgoing.is_empty()
                        })
                },
                next: "the leader is asked to make 1, 2 and 4 the voters.",
                actions: |_| {
                    vec![Action::Members { voters: [1, 2, 4].into(), learners: BTreeSet::new() }]
                },
            },
            Step {
                text: "The leader has appended the joint configuration. Now each decision needs a \
                       majority of the old voters, and a majority of the new ones.",
                holds: |world| members(world, |it, _| changes_voters(it)),
                next: "both groups persist that entry.",
                actions: nothing,
            },
            Step {
                text: "The joint configuration is committed.",
                holds: |world| {
                    members(world, |it, is_committed| changes_voters(it) && is_committed)
                },
                next: "the leader completes the change with a second entry, from which on only the \
                       new voters count.",
                actions: nothing,
            },
            Step {
                text: "The change is complete, and replica 3 can be switched off. At no time could \
                       two quorums decide different things.",
                holds: |world| {
                    members(world, |it, is_committed| it.outgoing.is_empty() && is_committed)
                },
                next: "Click a replica to add it or to remove it.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "snapshot",
        title: "A snapshot for a slow follower",
        section: "§7",
        replicas: 3,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            introduction(
                "A log cannot grow for ever. So how does a replica catch up that is far behind?",
            ),
            under_replica_1("replica 3 loses its links, and six letters are written.", |_| {
                [cut(3, &[1, 2]), vec![Action::Write(1); 6]].concat()
            }),
            Step {
                text: "Replica 3 has missed six letters. The leader has taken a snapshot of its state, \
                       but still has its whole log.",
                holds: |world| {
                    has_state(world, 1, "ABCDEF")
                        && is(world, 1, |it| it.log.snapshot.is_some() && it.log.base.index == 0)
                },
                next: "six more letters are written. At each snapshot, a replica drops the entries \
                       that its previous snapshot covers.",
                actions: |_| vec![Action::Write(1); 6],
            },
            Step {
                text: "The leader has compacted its log. The hatched entries are only in its snapshot, \
                       and replica 3 needs them.",
                holds: |world| {
                    has_state(world, 3, "") && is(world, 1, |raft| raft.log.base.index > 1)
                },
                next: "the links are repaired.",
                actions: heal,
            },
            Step {
                text: "Replica 3 has rejected a message, because it lacks the entries before it. So \
                       the leader is sending its snapshot, which is the large square.",
                holds: |world| {
                    let mut bodies = world.packets.iter().map(|packet| &packet.message.body);
                    bodies.any(|body| matches!(body, Body::InstallSnapshot { .. }))
                },
                next: "replica 3 replaces its state and its log with the snapshot.",
                actions: nothing,
            },
            Step {
                text: "Replica 3 has the same twelve letters as the others, although it never got \
                       their entries.",
                holds: |world| {
                    all_agree(world)
                        && has_state(world, 3, "ABCDEFGHIJKL")
                        && is(world, 3, |raft| raft.log.base == raft.log.last())
                },
                next: "Write a letter, and see that entries follow the snapshot.",
                actions: nothing,
            },
        ],
    },
    Lesson {
        name: "read",
        title: "A read that must not be stale",
        section: "thesis §6.4",
        replicas: 5,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            introduction("How can a leader be sure that its state is the latest?"),
            under_replica_1("A is written.", |_| vec![Action::Write(1)]),
            Step {
                text: "All replicas have applied A.",
                holds: |world| all_agree(world) && has_state(world, 1, "A"),
                next: "a client reads at the leader.",
                actions: |_| vec![Action::Read(1)],
            },
            Step {
                text: "The read has added nothing to the log. But before the leader answers, it asks \
                       the others whether they still follow it.",
                holds: |world| has_waiting_read(world, 1),
                next: "it waits for a quorum to say so.",
                actions: nothing,
            },
            Step {
                text: "A quorum has confirmed the leader, so it has answered the read with A.",
                holds: |world| has_noted(world, "answers the read: A"),
                next: "replica 1 loses its links.",
                actions: |_| cut(1, &[2, 3, 4, 5]),
            },
            Step {
                text: "The others have a new leader, but replica 1 believes that it still leads.",
                holds: |world| successor(world).is_some() && leads(world, 1),
                next: "B is written at the new leader, and a client reads at replica 1.",
                actions: |world| [write_at_successor(world), vec![Action::Read(1)]].concat(),
            },
            Step {
                text: "B is committed, so the state of replica 1 is stale. But no quorum confirms \
                       replica 1, so it does not answer the read.",
                holds: |world| {
                    successor(world).is_some_and(|id| has_state(world, id, "AB"))
                        && has_state(world, 1, "A")
                        && has_waiting_read(world, 1)
                },
                next: "the links are repaired.",
                actions: heal,
            },
            Step {
                text: "Replica 1 has learned of the new term, and has given up the read. No client has \
                       seen a stale state: reads are linearizable.",
                holds: |world| all_agree(world) && has_noted(world, "gives up the read"),
                next: "The client can ask the leader instead. Try it.",
                actions: nothing,
            },
        ],
    },
];
