//! One run of `check`: we generate random steps, and give them to the audit.

use super::any::AnyService;
use super::audit::{check_disk, compare_copies};
use super::coverage::MethodCoverage;
use super::diagnosis::{diagnose, query_writes};
use super::instance::{Failure, Instance, Step};
use super::{BEGIN, Random, report};
use rand::{RngExt, SeedableRng};

/// The number of calls per seed. The value is arbitrary.
const CALLS: usize = 80;
/// Snapshots are slow, so we take one every this many steps. To explain a fault, we take more.
const SNAPSHOT_PERIOD: usize = 13;
/// We wait this many microseconds for a timer at most, because one may be due in a century.
const MAX_WAIT: u64 = 30 * 24 * 3600 * 1_000_000;

/// Only the first seed kills a durable state, which is slow, and hardly depends on the calls.
///
/// # Errors
/// What is wrong with the service, in words.
pub(crate) fn run(
    service: &dyn AnyService, seed: u64, is_first: bool,
) -> Result<MethodCoverage, String> {
    let mut coverage = MethodCoverage::default();
    let mut first = Instance::new(service);
    let mut steps = Vec::new();
    let failure = match draw(service, seed, &mut first, &mut steps, &mut coverage) {
        // The step that has failed is the first without a reply.
        Err(failure) => Some(Failure { at: first.replies.len(), ..failure }),
        Ok(()) => compare_copies(service, &steps, &first.replies, SNAPSHOT_PERIOD)
            .or_else(|| query_writes(service, &steps)),
    };
    if let Some(failure) = failure {
        steps.truncate(failure.at + 1);
        return Err(match diagnose(service, &steps, SNAPSHOT_PERIOD) {
            Some(diagnosis) => report::service(service, &diagnosis, seed),
            None => report::happened_once(service, &steps, &failure, seed),
        });
    }
    if is_first && service.is_durable() {
        let name = service.name();
        check_disk(service, &steps).map_err(|it| format!("`{name}` fails on disk: {it}"))?;
    }
    Ok(coverage)
}

/// Generates the steps. `instance` runs them as we go, because a result may become an argument.
fn draw(
    service: &dyn AnyService, seed: u64, instance: &mut Instance, steps: &mut Vec<Step>,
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

/// Returns a time that is usually a moment after `time`, and sometimes minutes after it.
pub(crate) fn later(time: u64, random: &mut Random) -> u64 {
    let max_step = if random.random_ratio(1, 20) { 600_000_000 } else { 50_000 };
    time + random.random_range(0..max_step)
}
