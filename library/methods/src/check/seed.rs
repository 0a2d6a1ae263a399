//! One run of `check`: we draw random steps, and have several copies of the state take them.

use super::any::AnyService;
use super::coverage::MethodCoverage;
use super::reference::{Failure, Instance, Step, diagnose, difference, forgets};
use super::reference::{query_writes, with_snapshots};
use super::{BEGIN, Random, report};
use rand::{RngExt, SeedableRng};

/// The number of calls per seed. The value is arbitrary.
const CALLS: usize = 80;
/// Snapshots are slow, so we take one every this many steps. To explain a fault, we take more.
const SNAPSHOT_PERIOD: usize = 13;
/// We wait this many microseconds for a timer at most, because one may be due in a century.
const MAX_WAIT: u64 = 30 * 24 * 3600 * 1_000_000;

/// # Errors
/// What is wrong with the service, in words.
pub(crate) fn run(service: &dyn AnyService, seed: u64) -> Result<MethodCoverage, String> {
    let mut coverage = MethodCoverage::default();
    let mut first = Instance::new(service);
    let mut steps = Vec::new();
    let result = draw(service, seed, &mut first, &mut steps, &mut coverage)
        .and_then(|()| compare(service, &first, &steps));
    let Err(failure) = result else { return Ok(coverage) };
    Err(match diagnose(service, &steps) {
        Some(diagnosis) => report::service(service, &diagnosis, seed),
        None => report::happened_once(service, &failure, seed),
    })
}

/// Draws the steps. `instance` takes them as we go, because a result may become an argument.
fn draw(
    service: &dyn AnyService, seed: u64, instance: &mut Instance<'_>, steps: &mut Vec<Step>,
    coverage: &mut MethodCoverage,
) -> Result<(), Failure> {
    let mut random = Random::seed_from_u64(seed);
    let methods = service.methods();
    let mut corpus = methods.corpus.clone();
    let mut time = BEGIN;
    for _ in 0..CALLS {
        let query = random.random_ratio(1, 4).then(|| methods.draw_query(&mut random, &mut corpus));
        let call = query.flatten().or_else(|| methods.draw_command(&mut random, &mut corpus));
        let Some(call) = call else { continue };
        time = later(time, &mut random);
        if random.random_ratio(1, 20) {
            time = instance.next_timer(time).map_or(time, |due| due.clamp(time, time + MAX_WAIT));
        }
        let next = [Step::Timers { time }, Step::Call { call: call.clone(), time }];
        steps.extend(next.clone());
        coverage.run(instance, &next)?;
        if let Some(reply) = instance.replies.last() {
            call.remember(reply, &mut corpus);
        }
    }
    Ok(())
}

/// Usually a moment later, and sometimes minutes.
pub(crate) fn later(time: u64, random: &mut Random) -> u64 {
    let max_step = if random.random_ratio(1, 20) { 600_000_000 } else { 50_000 };
    time + random.random_range(0..max_step)
}

fn compare(service: &dyn AnyService, first: &Instance<'_>, steps: &[Step]) -> Result<(), Failure> {
    let mut second = Instance::new(service);
    second.run(steps, false)?;
    let failure = difference(first, &second, steps)
        .or_else(|| forgets(service, &with_snapshots(steps, SNAPSHOT_PERIOD)))
        .or_else(|| query_writes(service, steps));
    failure.map_or(Ok(()), Err)
}
