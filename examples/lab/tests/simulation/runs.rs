//! Checks that a run can go back in time, and that a link leads to the same moment.

use lab::simulation::action::{Action, CrashPoint, LinkState, Moment, Setup, Time};
use lab::simulation::run::Run;
use lab::simulation::world::World;
use rand::{RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use std::collections::BTreeSet;

/// Everything about a world, as text.
fn describe(world: &World) -> String {
    format!("{world:?}")
}

fn new_run(replicas: usize, seed: u64) -> Run {
    Run::new(Setup { replicas, seed, lesson: None })
}

/// A random action, which may well be impossible.
fn draw_action(random: &mut Xoshiro256PlusPlus) -> Action {
    let id = random.random_range(0..9);
    let other = random.random_range(0..9);
    let number = random.random_range(0..400);
    let states = [LinkState::Works, LinkState::Slow, LinkState::Cut];
    match random.random_range(0..19) {
        0..=2 => Action::Write(id),
        3 => Action::Read(id),
        4 => Action::Crash(id, CrashPoint::Now),
        5 => Action::Crash(id, CrashPoint::BeforeFsync),
        6 => Action::Crash(id, CrashPoint::AfterFsync),
        7 | 8 => Action::Restart(id),
        9 => Action::Pause(id),
        10 => Action::Resume(id),
        11 => Action::Timeout(id),
        12 => Action::Link(id, other, states[random.random_range(0..3)]),
        13 => Action::Heal,
        14 => Action::Lose(number),
        15 => Action::Deliver(number),
        16 => Action::AddMachine,
        17 => Action::CancelCrash(id),
        _ if random.random() => Action::TransferLeadership(id),
        _ => {
            let mut draw = || (0..random.random_range(0..6)).map(|_| id.max(1)).collect();
            let voters: BTreeSet<usize> = draw();
            Action::Members { voters: &voters | &BTreeSet::from([other]), learners: draw() }
        }
    }
}

/// A run with many random actions, and all the states that were seen on the way.
fn run_with_faults(seed: u64) -> (Run, Vec<(Time, String)>) {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut run = new_run(random.random_range(3..=7), seed);
    let mut states = Vec::new();
    for _ in 0..150 {
        run.advance(run.world.now + random.random_range(0..60_000));
        states.push((run.world.now, describe(&run.world)));
        run.act(draw_action(&mut random));
        states.push((run.world.now, describe(&run.world)));
    }
    (run, states)
}

#[test]
fn no_action_violates_an_invariant_or_makes_an_answer_false() {
    for seed in 0..200 {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut run = new_run(random.random_range(3..=7), seed);
        for _ in 0..150 {
            run.advance(run.world.now + random.random_range(0..60_000));
            run.act(draw_action(&mut random));
            if seed < 60 {
                crate::claims::check(&run.world, &run.moment().to_string());
            }
        }
        assert_eq!(run.world.monitor.violation, None, "{}", run.moment());
    }
}

#[test]
fn going_back_gives_the_same_state() {
    for seed in 0..20 {
        let (mut run, states) = run_with_faults(seed);
        for (at, state) in states.iter().rev().step_by(7) {
            run.go(*at);
            assert_eq!(describe(&run.world), *state, "seed {seed} at {at}");
        }
        let (at, state) = states.last().expect("there are states");
        run.go(*at);
        assert_eq!(describe(&run.world), *state, "seed {seed}, forward again");
    }
}

#[test]
fn a_step_back_undoes_one_thing() {
    let mut run = new_run(5, 3);
    run.advance(400_000);
    run.advance(run.next_event().unwrap());
    for _ in 0..300 {
        let before = describe(&run.world);
        let next = run.next_event().unwrap();
        run.advance(next);
        assert_ne!(describe(&run.world), before);
        run.back();
        assert_eq!(describe(&run.world), before);
        run.advance(next);
    }
}

#[test]
fn time_has_an_end_and_a_dead_cluster_has_no_next_event() {
    let mut run = new_run(3, 1);
    (1..=3).for_each(|id| run.act(Action::Crash(id, CrashPoint::Now)));
    assert_eq!(run.next_event(), None);
    run.advance(Time::MAX);
    assert_eq!(run.moment().to_string().parse(), Ok(run.moment()));
}

#[test]
fn a_link_leads_to_the_same_moment() {
    for seed in 0..20 {
        let (run, _) = run_with_faults(seed);
        let link = run.moment().to_string();
        let moment: Moment = link.parse().expect("the link is whole");
        assert_eq!(moment, run.moment());
        assert_eq!(describe(&Run::at(moment).world), describe(&run.world), "{link}");
    }
}

#[test]
fn an_action_replaces_what_came_later() {
    let mut run = new_run(3, 1);
    run.advance(500_000);
    run.act(Action::Crash(1, CrashPoint::Now));
    run.advance(900_000);
    run.go(400_000);
    assert!(run.world.nodes[0].raft.is_some());
    run.act(Action::Write(2));
    run.advance(900_000);
    assert!(run.world.nodes[0].raft.is_some(), "the crash was undone");
}

#[test]
fn corrupt_links_are_refused() {
    let links = [
        "",
        "x~@0",
        "5~@0",
        "2~1~~@0",
        "8~1~~@0",
        "5~x~~@0",
        "5~1~~write.1~@0",
        "5~1~~100.write.1",
        "5~1~~100.fly.1~@200",
        "5~1~~100.write~@200",
        "5~1~~200.write.1~100.write.1~@300",
        "5~1~~@99999999999999",
        "5~1~~99999999999999.heal~@1",
    ];
    for link in links {
        assert!(link.parse::<Moment>().is_err(), "{link:?} is accepted");
    }
}
