//! Runs one seed after the other, makes sure that they repeat, and explains a failure.

use crate::engine::os::dice;
use crate::engine::os::scheduler::{self, Report, Violation};
use crate::engine::settings::Settings;
use crate::plan::Plan;
use crate::story::{self, Story};
use crate::{engine, observer, operator};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;
use std::{env, fmt, thread};

/// If a simulated second takes this much real time, the user's code must have blocked our thread.
const MAX_STALL: Duration = Duration::from_secs(60);

/// A seed that has failed. It displays as the whole explanation.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The name of the check that has failed, such as `"your invariant"` or `"replicas agree"`.
    pub check: &'static str,
    /// What went wrong, and the faults and calls that led there.
    pub explanation: String,
    /// The shell command that runs this seed again.
    pub replay: String,
}

struct Run {
    report: Report,
    story: Story,
}

pub(crate) fn run_all(plan: &Arc<Plan>) -> Result<(), Failure> {
    assert!(plan.last_voter() > 0, "a simulation needs a voter");
    assert!(plan.releases.iter().all(|it| !it.clients.is_empty()), "each release needs a `client`");
    let chosen = number_in("SEED");
    let mut seeds = number_in("SEEDS").map(|end| 0..end).or(plan.seeds.clone()).unwrap_or(0..20);
    let first_seed = chosen.or(seeds.next()).expect("a simulation needs a seed");
    let first = run(plan, first_seed);
    if chosen.is_some() {
        println!("{}", first.story.in_full());
    }
    check_passed(plan, first_seed, &first)?;
    let mut summary = first.story.summary.clone();
    if chosen.is_none() {
        for seed in seeds {
            let run = run(plan, seed);
            check_passed(plan, seed, &run)?;
            summary.add(&run.story.summary);
        }
    }
    if !summary.has_successful_call {
        let explanation = format!(
            "No client has seen a write succeed, so this simulation has tested nothing. Have a \
             client submit a command, and wait for its outcome.\n\n{summary}"
        );
        return Err(Failure::new(first_seed, "a call succeeds", explanation));
    }
    // This comes last, so that even a coarse clock has moved on since the first run.
    if let Some(difference) = first.story.difference(&run(plan, first_seed).story) {
        return Err(Failure::new(first_seed, "a seed repeats", unrepeatable(&difference)));
    }
    println!("All seeds have passed, with\n\n{summary}");
    Ok(())
}

pub(crate) fn report(plan: &Arc<Plan>, seed: u64, is_traced: bool) -> Report {
    run_with_watchdog(plan, seed, is_traced).report
}

fn number_in(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}

fn check_passed(plan: &Arc<Plan>, seed: u64, Run { report, story }: &Run) -> Result<(), Failure> {
    let Some(Violation { invariant, detail, at, machine }) = &report.violation else {
        return Ok(());
    };
    let place = if *machine == 0 { String::new() } else { format!(" on m{machine}") };
    let mut explanation = format!(
        "At {:.3} s{place}: {detail}\n\nAmong other things, this had happened:\n\n{}",
        at.as_secs_f64(),
        story.in_short(detail)
    );
    if let Some(difference) = story.difference(&run(plan, seed).story) {
        explanation += &format!("\n{}", unrepeatable(&difference));
    }
    Err(Failure::new(seed, invariant, explanation))
}

fn unrepeatable(difference: &str) -> String {
    format!(
        "A second run of this seed went differently, so your code depends on something that we \
         don't control. Look for the real clock, real random numbers, the order of a `HashMap`, and \
         variables that outlive a run. Clients can use `wall_clock`, `random`, `unique_id` and \
         `outside` instead. {difference}"
    )
}

fn run(plan: &Arc<Plan>, seed: u64) -> Run {
    run_with_watchdog(plan, seed, false)
}

fn run_with_watchdog(plan: &Arc<Plan>, seed: u64, is_traced: bool) -> Run {
    let (signs_of_life, watchdog) = channel();
    let plan = plan.clone();
    let thread = thread::spawn(move || run_on_this_thread(plan, seed, is_traced, signs_of_life));
    loop {
        match watchdog.recv_timeout(MAX_STALL) {
            Ok(()) => {}
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => panic!(
                "seed {seed} hangs. All simulated threads share one real thread, so your code must \
                 not loop without a call, block on a lock or a channel of `std`, or use a replica \
                 from a thread of its own"
            ),
        }
    }
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

fn run_on_this_thread(
    plan: Arc<Plan>, seed: u64, is_traced: bool, signs_of_life: Sender<()>,
) -> Run {
    dice::seed(seed);
    plan.clone().install();
    let config = operator::draw_config();
    let (election_timeout, _) = config.election_timeout_range;
    // It takes about this long to bootstrap a group.
    let bootstrap_time = 3 * election_timeout;
    let settings = Settings {
        observer: &observer::Checks,
        is_traced,
        last_machine: plan.last_machine(),
        election_timeout,
        faults_end: bootstrap_time + plan.duration(),
        locks_per_preemption: dice::one_of([200, 10_000]),
        longest_preemption: config.heartbeat_interval,
        small_limits: 0.0,
    };
    // A failed run leaks its threads, so they must not keep the channel open.
    let signs_of_life = Arc::new(signs_of_life);
    let borrowed = Arc::downgrade(&signs_of_life);
    let report = engine::run(settings, move || {
        scheduler::spawn("watchdog", move || {
            while scheduler::is_alive() && borrowed.upgrade().is_some_and(|it| it.send(()).is_ok())
            {
                scheduler::sleep(Duration::from_secs(1));
            }
        });
        operator::run(&config);
    });
    Run { report, story: story::finish() }
}

impl Failure {
    fn new(seed: u64, check: &'static str, explanation: String) -> Failure {
        let mut replay = format!("SEED={seed} cargo test");
        if let Ok(package) = env::var("CARGO_PKG_NAME") {
            replay += &format!(" -p {package}");
        }
        // The test harness names each thread after its test.
        if let Some(test) = thread::current().name().filter(|name| *name != "main") {
            replay += &format!(" -- --include-ignored --exact {test}");
        }
        Failure { seed, check, explanation, replay }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { seed, check, explanation, replay } = self;
        writeln!(f, "Seed {seed} fails the check \"{check}\".\n\n{explanation}")?;
        writeln!(f, "To replay it with the whole story: {replay}")
    }
}

/// This is what users see when a test returns the error, so it is the message.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
