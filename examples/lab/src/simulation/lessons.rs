//! Lessons of about a minute each. A lesson sets up a situation, explains it step by step, and then
//! leaves the cluster for the visitor to play with.

use super::action::{Action, CrashPoint, LinkState};
use super::world::{Lesson, Step, World};
use little_raft::raft::Raft;
use little_raft::{Body, Membership, ReplicaID, Role};
use std::collections::BTreeSet;

/// The lesson with this name.
pub fn find(name: &str) -> Option<&'static Lesson> {
    LESSONS.iter().find(|lesson| lesson.name == name)
}

fn nothing(_: &World) -> Vec<Action> {
    Vec::new()
}

fn never(_: &World) -> bool {
    false
}

fn raft(world: &World, id: ReplicaID) -> Option<&Raft<String, String>> {
    world.node(id)?.raft.as_ref()
}

fn leads(world: &World, id: ReplicaID) -> bool {
    raft(world, id).is_some_and(|raft| matches!(raft.role, Role::Leader { .. }))
}

/// Whether a replica leads, and all running replicas have applied its whole log.
fn leads_calmly(world: &World, id: ReplicaID) -> bool {
    let Some(leader) = raft(world, id) else { return false };
    let last = leader.log.last().index;
    let mut running = world.nodes.iter().filter_map(|node| node.raft.as_ref());
    leads(world, id) && leader.commit == last && running.all(|raft| raft.applied == last)
}

/// The replica that leads, unless it is this one.
fn other_leader(world: &World, id: ReplicaID) -> Option<ReplicaID> {
    world.leader().map(|leader| leader.id).filter(|leader| *leader != id)
}

fn other_leader_is_calm(world: &World, id: ReplicaID) -> bool {
    let Some(leader) = other_leader(world, id).and_then(|leader| raft(world, leader)) else {
        return false;
    };
    leader.commit == leader.log.last().index
}

/// Whether all replicas are running and have applied the same entries.
fn all_agree(world: &World) -> bool {
    let Some(leader) = world.leader().and_then(|node| node.raft.as_ref()) else { return false };
    let last = leader.log.last().index;
    world.nodes.iter().all(|node| node.raft.as_ref().is_some_and(|raft| raft.applied == last))
}

/// The configuration that the leader has committed, if it is the latest one.
fn committed_members(world: &World) -> Option<&Membership> {
    let raft = world.leader()?.raft.as_ref()?;
    let committed = raft.log.membership_at(raft.commit);
    (committed == raft.log.membership()).then_some(committed)
}

/// Sets the links between two replicas, in both directions.
fn set_links(pairs: &[(ReplicaID, ReplicaID)], state: LinkState) -> Vec<Action> {
    let mut actions = Vec::new();
    for (one, other) in pairs {
        actions.push(Action::Link(*one, *other, state));
        actions.push(Action::Link(*other, *one, state));
    }
    actions
}

fn cut(pairs: &[(ReplicaID, ReplicaID)]) -> Vec<Action> {
    set_links(pairs, LinkState::Cut)
}

fn crash(id: ReplicaID) -> Action {
    Action::Crash(id, CrashPoint::Now)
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
                text: "Five replicas have just started, and there is no leader yet. The ring \
                       around each replica is its election timer. The first one whose timer ends \
                       campaigns.",
                actions: nothing,
                until: |world| {
                    raft(world, 3).is_some_and(|raft| matches!(raft.role, Role::Candidate { .. }))
                },
            },
            Step {
                text: "The timer of replica 3 has expired. First it asks whether it would win an \
                       election. This is the pre-vote. It changes nothing, so a replica with a bad \
                       connection does no harm with it.",
                actions: nothing,
                until: |world| {
                    raft(world, 3).is_some_and(|raft| {
                        matches!(raft.role, Role::Candidate { pre_vote: false, .. })
                    })
                },
            },
            Step {
                text: "A quorum, which is a majority of the voters, has answered. Now replica 3 \
                       starts term 1, votes for itself, and asks for votes. Each replica has one \
                       vote in each term, and persists it before it answers.",
                actions: nothing,
                until: |world| leads(world, 3),
            },
            Step {
                text: "Three of five votes are a quorum: replica 3 leads. It adds an empty entry \
                       to its log, and sends it to the others.",
                actions: nothing,
                until: |world| leads_calmly(world, 3),
            },
            Step {
                text: "From now on, the leader sends heartbeats. Each one restarts the timers of \
                       the others. Crash the leader, and see what happens when the timers end.",
                actions: nothing,
                until: never,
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
                text: "With four replicas, a quorum is three. The timers of replicas 1 and 2 \
                       will end at the same time. Two links are slow, so replica 3 gets the \
                       request of replica 1 first, and replica 4 that of replica 2.",
                actions: |_| {
                    vec![Action::Link(1, 4, LinkState::Slow), Action::Link(2, 3, LinkState::Slow)]
                },
                until: |world| {
                    let is_candidate = |id| {
                        raft(world, id).is_some_and(|raft| {
                            matches!(raft.role, Role::Candidate { pre_vote: false, .. })
                        })
                    };
                    is_candidate(1) && is_candidate(2)
                },
            },
            Step {
                text: "Both have won the pre-vote, started term 1, and voted for themselves. Each \
                       needs two more votes, but only two are left.",
                actions: nothing,
                until: |world| {
                    let votes = |id| match raft(world, id).map(|raft| &raft.role) {
                        Some(Role::Candidate { pre_vote: false, votes, .. }) => votes.len(),
                        _ => 0,
                    };
                    votes(1) == 2 && votes(2) == 2
                },
            },
            Step {
                text: "Two votes for each: no replica wins term 1. They wait until a timer ends \
                       again. The length of a timer is random, so the next candidate is probably \
                       alone.",
                actions: |_| vec![Action::Heal],
                until: |world| world.leader().is_some(),
            },
            Step {
                text: "There is a leader, in a later term. Split votes are rarer with an odd \
                       number of replicas. And the fourth replica does not make the cluster safer: \
                       with three or with four, it survives one crash.",
                actions: nothing,
                until: never,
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
            Step {
                text: "Replica 1 will lead. Then it loses its connection to all others, and two \
                       letters are written.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "Replica 1 is partitioned, but still leads its term. It adds A and B to its \
                       log. It cannot commit them, because no quorum persists them. So the client \
                       gets no answer.",
                actions: |_| {
                    let mut actions = cut(&[(1, 2), (1, 3), (1, 4), (1, 5)]);
                    actions.extend([Action::Write(1), Action::Write(1)]);
                    actions
                },
                until: |world| other_leader_is_calm(world, 1),
            },
            Step {
                text: "The others got no heartbeats, and elected a new leader. C is written there, \
                       and a quorum persists it: C is committed.",
                actions: |world| other_leader(world, 1).map(Action::Write).into_iter().collect(),
                until: |world| other_leader_is_calm(world, 1),
            },
            Step {
                text: "The links work again. Replica 1 learns of the newer term, and follows the \
                       new leader. The new leader finds the index where the logs differ, and \
                       replaces A and B there.",
                actions: |_| vec![Action::Heal],
                until: all_agree,
            },
            Step {
                text: "All logs are the same. A and B are gone, but no client was told that they \
                       were done. C was committed, so it cannot be lost.",
                actions: nothing,
                until: never,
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
            Step {
                text: "Figure 8 of the Raft paper shows why a leader must not commit every entry \
                       that a quorum has persisted. Replica 1 leads first.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "(a) A is written at replica 1. Only its link to replica 2 works, so two of \
                       five replicas have A.",
                actions: |_| {
                    let mut actions = cut(&[(1, 3), (1, 4), (1, 5)]);
                    actions.push(Action::Write(1));
                    actions
                },
                until: |world| {
                    let has_a = |id| raft(world, id).is_some_and(|raft| raft.log.durable >= 2);
                    has_a(1) && has_a(2)
                },
            },
            Step {
                text: "(b) Replica 1 crashes. Replicas 3 and 4 do not have A, so they vote for \
                       replica 5, and it leads the next term.",
                actions: |_| {
                    let mut actions = vec![crash(1)];
                    actions.extend(cut(&[(2, 3), (2, 4), (2, 5), (3, 4)]));
                    actions.extend([3, 4, 5].map(Action::Timeout));
                    actions
                },
                until: |world| leads(world, 5),
            },
            Step {
                text: "Replica 5 persists its first entry, at the same index in the log as A. Then \
                       it crashes, before it sends the entry.",
                actions: |_| vec![Action::Crash(5, CrashPoint::AfterFsync)],
                until: |world| raft(world, 5).is_none(),
            },
            Step {
                text: "(c) Replica 1 starts again, and leads with the votes of 2 and 3. It still \
                       has A, and sends it to replica 3.",
                actions: |_| {
                    let mut actions = vec![Action::Heal];
                    actions.extend(cut(&[(1, 4), (2, 4), (3, 4), (2, 3)]));
                    actions.push(Action::Restart(1));
                    actions.extend([2, 3, 1].map(Action::Timeout));
                    actions
                },
                until: |world| {
                    let Some(Role::Leader { peers, .. }) = raft(world, 1).map(|raft| &raft.role)
                    else {
                        return false;
                    };
                    peers.get(&3).is_some_and(|peer| peer.matched == 2)
                },
            },
            Step {
                text: "Three of five replicas have persisted A: a quorum. Then the link to replica \
                       3 fails. Replica 1 does not commit A, because A is of an older term. A \
                       leader counts only entries of its own term.",
                actions: |_| cut(&[(1, 3)]),
                until: |world| {
                    world.progress.is_some_and(|progress| world.now > progress.since + 100_000)
                },
            },
            Step {
                text: "(d) The reason: replica 1 crashes, and replica 5 starts again. Its last \
                       entry is of a later term than A, so 3 and 4 vote for it.",
                actions: |_| {
                    let mut actions = vec![crash(1), Action::Heal, Action::Restart(5)];
                    actions.extend(cut(&[(2, 3), (2, 4), (2, 5), (3, 4)]));
                    actions.extend([3, 4, 5].map(Action::Timeout));
                    actions
                },
                until: |world| leads(world, 5),
            },
            Step {
                text: "Replica 5 leads, and replaces A everywhere, although a quorum had persisted \
                       it. If replica 1 had committed A, a client would have been told that A is \
                       done. Now it would be lost.",
                actions: |_| vec![Action::Heal, Action::Restart(1)],
                until: all_agree,
            },
            Step {
                text: "So a leader commits older entries only together with an entry of its own \
                       term. Each new leader adds an empty entry at once. Then the older entries \
                       do not have to wait for the next write.",
                actions: nothing,
                until: never,
            },
        ],
    },
    Lesson {
        name: "pre-vote",
        title: "Pre-vote and a flapping link",
        section: "thesis §9.6",
        replicas: 3,
        first_candidates: &[1],
        limit: 100,
        steps: &[
            Step {
                text: "Replica 1 will lead. The links of replica 3 are bad: they fail and work \
                       again, several times.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "Replica 3 is partitioned. When its timer ends, it asks for pre-votes. There \
                       is no answer, so it stays in its term.",
                actions: |_| cut(&[(1, 3), (2, 3)]),
                until: |world| {
                    raft(world, 3).is_some_and(|raft| matches!(raft.role, Role::Candidate { .. }))
                },
            },
            Step {
                text: "The links work for a moment. Replica 3 asks again. The others hear their \
                       leader, so they refuse.",
                actions: |_| vec![Action::Heal, Action::Timeout(3)],
                until: |world| {
                    let refuses =
                        |id| world.node(id).is_some_and(|node| node.refusals.contains_key(&3));
                    refuses(1) && refuses(2)
                },
            },
            Step {
                text: "The links fail again. Replica 3 asks for pre-votes whenever its timer ends.",
                actions: |_| cut(&[(1, 3), (2, 3)]),
                until: |world| {
                    raft(world, 3).is_some_and(|raft| raft.leader.is_none())
                        && world
                            .progress
                            .is_some_and(|progress| world.now > progress.since + 600_000)
                },
            },
            Step {
                text: "The links are repaired. Replica 3 hears the leader, and follows it.",
                actions: |_| vec![Action::Heal],
                until: |world| raft(world, 3).is_some_and(|raft| raft.leader == Some(1)),
            },
            Step {
                text: "It is still term 1, and replica 1 has led all the time. Without the \
                       pre-vote, replica 3 would have started a new term each time, and the leader \
                       would have had to step down.",
                actions: nothing,
                until: never,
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
            Step {
                text: "The cluster consists of replicas 1, 2 and 3. Replica 4 will replace replica \
                       3.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "Replica 4 starts as a learner: it receives the log, but does not vote. So \
                       the cluster does not depend on it before it has the log.",
                actions: |_| vec![Action::Write(1), Action::AddMachine],
                until: |world| {
                    let has_joined = committed_members(world).is_some_and(|members| {
                        members.learners.contains(&4) && members.outgoing.is_empty()
                    });
                    has_joined && leads_calmly(world, 1)
                },
            },
            Step {
                text: "Replica 4 has the whole log. Now the leader is asked to make 1, 2 and 4 the \
                       voters. During the change both groups count: each decision needs a majority \
                       of the old voters and a majority of the new ones.",
                actions: |_| {
                    let voters = BTreeSet::from([1, 2, 4]);
                    vec![Action::Members { voters, learners: BTreeSet::new() }]
                },
                until: |world| {
                    committed_members(world).is_some_and(|members| !members.outgoing.is_empty())
                },
            },
            Step {
                text: "The joint configuration is committed. The leader completes the change with \
                       a second entry: from there on, only the new voters count.",
                actions: nothing,
                until: |world| {
                    committed_members(world).is_some_and(|members| members.outgoing.is_empty())
                },
            },
            Step {
                text: "The change is complete. At no time could two quorums decide different \
                       things. Replica 3 can be switched off.",
                actions: nothing,
                until: never,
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
            Step {
                text: "Replica 1 will lead. Then replica 3 will miss many letters.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "Replica 3 is partitioned, and eight letters are written. After some \
                       entries, each replica persists a snapshot of its state, and compacts old \
                       entries out of its log.",
                actions: |_| {
                    let mut actions = cut(&[(1, 3), (2, 3)]);
                    actions.extend(vec![Action::Write(1); 8]);
                    actions
                },
                until: |world| {
                    raft(world, 1).is_some_and(|raft| raft.commit == 9 && raft.applied == 9)
                },
            },
            Step {
                text: "Eight more letters. The leader no longer has all the entries that replica 3 \
                       needs.",
                actions: |_| vec![Action::Write(1); 8],
                until: |world| {
                    raft(world, 1).is_some_and(|raft| raft.commit == 17 && raft.log.base.index > 1)
                },
            },
            Step {
                text: "The links work again. Replica 3 rejects the new entries, because it lacks \
                       those before them. So the leader sends its snapshot.",
                actions: |_| vec![Action::Heal],
                until: |world| {
                    world
                        .packets
                        .iter()
                        .any(|packet| matches!(packet.message.body, Body::InstallSnapshot { .. }))
                },
            },
            Step {
                text: "The snapshot is the large square: it contains the whole state. After it \
                       come the entries that are newer.",
                actions: nothing,
                until: all_agree,
            },
            Step {
                text: "Replica 3 has the same state as the others, although some letters reached \
                       it only in the snapshot.",
                actions: nothing,
                until: never,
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
            Step {
                text: "Replica 1 will lead. Then A is written, and the state is read.",
                actions: nothing,
                until: |world| leads_calmly(world, 1),
            },
            Step {
                text: "A read adds nothing to the log. But before the leader answers, it asks the \
                       others whether they still follow it.",
                actions: |_| vec![Action::Write(1), Action::Read(1)],
                until: |world| {
                    leads_calmly(world, 1)
                        && world.notes.iter().any(|note| note.text.contains("answers the read"))
                },
            },
            Step {
                text: "A quorum has answered, so the read was answered too. Now replica 1 is \
                       partitioned, and the others will elect a new leader.",
                actions: |_| cut(&[(1, 2), (1, 3), (1, 4), (1, 5)]),
                until: |world| other_leader_is_calm(world, 1),
            },
            Step {
                text: "There is a new leader, and B is written there. Then replica 1 is asked for \
                       a read. It does not know of the new leader, and its state is stale: it has \
                       only A.",
                actions: |world| {
                    let mut actions: Vec<Action> =
                        other_leader(world, 1).map(Action::Write).into_iter().collect();
                    actions.push(Action::Read(1));
                    actions
                },
                until: |world| {
                    other_leader_is_calm(world, 1)
                        && world
                            .progress
                            .is_some_and(|progress| world.now > progress.since + 250_000)
                },
            },
            Step {
                text: "No quorum answers replica 1, so it does not answer the read. When the \
                       links work again, it learns of the new leader and gives up. The client can \
                       ask the new leader instead.",
                actions: |_| vec![Action::Heal],
                until: |world| {
                    all_agree(world)
                        && world.notes.iter().any(|note| note.text.contains("gives up the read"))
                },
            },
            Step {
                text: "No client has read a stale state: reads are linearizable. Try a read at the \
                       new leader.",
                actions: nothing,
                until: never,
            },
        ],
    },
];
