//! Each lesson ends where it should, whatever the random numbers are.

use lab::simulation::action::{Action, Setup, Time};
use lab::simulation::lessons::{LESSONS, find};
use lab::simulation::run::Run;
use lab::simulation::world::World;
use little_raft::Role;
use little_raft::raft::Raft;
use std::collections::BTreeSet;

/// The longest simulated time that a lesson may take.
const MAX_LESSON: Time = 10_000_000;

/// Runs a lesson to its end, calling `check` with the step's number after every event.
fn run_lesson(name: &str, mut check: impl FnMut(&World, usize)) {
    let lesson = find(name).expect("there is this lesson");
    let last_step = lesson.steps.len() - 1;
    for seed in 1..=20 {
        let setup = Setup { replicas: lesson.replicas, seed, lesson: Some(name.into()) };
        let mut run = Run::new(setup);
        loop {
            let step = run.world.progress.as_ref().expect("a lesson is running").step;
            assert_eq!(run.world.monitor.violation, None, "{name} with seed {seed}");
            check(&run.world, step);
            crate::claims::check(&run.world, &run.moment().to_string());
            let is_shown = run.world.progress.as_ref().is_some_and(|progress| progress.holds);
            assert!(!is_shown || (lesson.steps[step].holds)(&run.world), "{}", run.moment());
            if step == last_step {
                break;
            }
            let now = run.world.now;
            assert!(now < MAX_LESSON, "{name} with seed {seed} stays at step {step}");
            run.advance(run.next_event().expect("a timer is running"));
        }
    }
}

/// Runs a lesson, and checks its end.
fn end_of(name: &str, check: impl Fn(&World)) {
    let last_step = find(name).expect("there is this lesson").steps.len() - 1;
    run_lesson(name, |world, step| {
        if step == last_step {
            check(world);
        }
    });
}

fn raft(world: &World, id: usize) -> &Raft<String, String> {
    world.node(id).and_then(|node| node.raft.as_ref()).expect("the replica runs")
}

fn states(world: &World) -> Vec<&str> {
    world.nodes.iter().map(|node| node.state.as_str()).collect()
}

fn leads(world: &World, id: usize, term: usize) -> bool {
    let raft = raft(world, id);
    matches!(raft.role, Role::Leader { .. }) && raft.term == term
}

#[test]
fn every_lesson_is_tested_here() {
    let source = include_str!("lessons.rs");
    for lesson in LESSONS {
        let is_tested = source.contains(&format!("(\"{}\"", lesson.name));
        assert!(is_tested, "this file has no test of the lesson {}", lesson.name);
    }
}

#[test]
fn a_disturbed_step_claims_nothing_and_can_be_repeated() {
    for lesson in LESSONS {
        let setup = Setup { replicas: lesson.replicas, seed: 1, lesson: Some(lesson.name.into()) };
        let mut run = Run::new(setup);
        for step in 0..lesson.steps.len() {
            let before = format!("{:?}", run.world);
            run.act(Action::Heal);
            run.advance(run.world.now + 1_000_000);
            let progress = run.world.progress.as_ref().unwrap();
            assert_eq!((progress.step, progress.holds, progress.is_disturbed), (step, false, true));
            run.repeat_step();
            assert_eq!(format!("{:?}", run.world), before, "{} at step {step}", lesson.name);
            run.advance_in_lesson(MAX_LESSON);
        }
    }
}

#[test]
fn an_election() {
    end_of("election", |world| assert!(leads(world, 3, 1)));
}

#[test]
fn a_split_vote() {
    run_lesson("split-vote", |world, _| {
        for node in &world.nodes {
            let raft = node.raft.as_ref().expect("nothing crashes");
            let leads = matches!(raft.role, Role::Leader { .. });
            assert!(!leads || raft.term > 1, "replica {} wins the first election", node.id);
        }
    });
}

#[test]
fn a_lost_leader() {
    end_of("lost-leader", |world| assert_eq!(states(world), ["C"; 5]));
}

#[test]
fn figure_8() {
    run_lesson("figure-8", |world, step| {
        let has_a = |node: &&lab::simulation::node::Node| {
            node.known().log.entry(2).is_some_and(|entry| *entry.transitions == ["A"])
        };
        if step == 5 {
            assert!(world.nodes.iter().filter(has_a).count() >= 3, "A must be on a quorum");
        }
        if step == 7 {
            assert_eq!(world.nodes.iter().filter(has_a).count(), 0, "A must be gone");
        }
        // No replica may ever have applied A.
        assert!(states(world).iter().all(|state| state.is_empty()));
    });
}

#[test]
fn pre_votes() {
    end_of("pre-vote", |world| {
        assert!(leads(world, 1, 1));
        assert_eq!(raft(world, 3).leader, Some(1));
    });
}

#[test]
fn a_joint_change() {
    let mut was_joint = false;
    run_lesson("joint-change", |world, step| {
        let members = raft(world, 1).log.membership();
        was_joint |= !members.outgoing.is_empty();
        if step == 5 {
            assert!(was_joint);
            assert_eq!(members.voters, BTreeSet::from([1, 2, 4]));
            assert!(members.outgoing.is_empty());
        }
    });
}

#[test]
fn a_snapshot() {
    end_of("snapshot", |world| {
        assert_eq!(states(world), ["ABCDEFGHIJKL"; 3]);
        assert!(raft(world, 3).log.base.index > 0, "the log must begin with a snapshot");
    });
}

#[test]
fn a_read() {
    run_lesson("read", |world, step| {
        let notes: Vec<&str> = world.notes.iter().map(|note| note.text.as_str()).collect();
        let answers = notes.iter().filter(|note| note.contains("answers the read")).count();
        if step >= 4 {
            assert_eq!(answers, 1, "only the first read may be answered: {notes:#?}");
        }
        if step == 7 {
            assert_eq!(states(world), ["AB"; 5]);
        }
    });
}
