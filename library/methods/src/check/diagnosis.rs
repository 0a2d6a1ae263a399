//! Once something has gone wrong, identifies the defect, and finds the fewest steps that reproduce
//! it.

use super::any::AnyService;
use super::audit::compare_copies;
use super::instance::{Defect, Failure, Instance, Step};
use super::report::Diagnosis;
use std::slice;

/// How often copies run the same steps, to see whether they diverge. A `HashMap` with two entries
/// has the same order in every other copy.
const TRIES: usize = 12;

/// Searches for a defect that these steps show, with a snapshot after each or every `period` steps.
pub(crate) fn diagnose(
    service: &dyn AnyService, steps: &[Step], period: usize,
) -> Option<Diagnosis> {
    let shortest = |test: &dyn Fn(&[Step]) -> Option<Failure>| {
        let (steps, failure) = shorten(steps, test(steps)?, test);
        Some(Diagnosis { steps, failure, period: 1 })
    };
    if let Some(failure) = compare_copies(service, &[], &[], 1) {
        return Some(Diagnosis { steps: Vec::new(), failure, period: 1 });
    }
    let simple = shortest(&|steps| Instance::new(service).run(steps).err())
        .or_else(|| shortest(&|steps| query_writes(service, steps)));
    if simple.is_some() {
        return simple;
    }
    // A copy that has loaded a snapshot also differs if a method is not deterministic, so we rule
    // that out first. Only then do we compare after each step, which is slow, but names the method.
    if let Some(mut diagnosis) = shortest(&|steps| differs(service, steps, steps.len().max(1))) {
        diagnosis.failure = differs(service, &diagnosis.steps, 1).unwrap_or(diagnosis.failure);
        diagnosis.steps.truncate(diagnosis.failure.at + 1);
        return Some(diagnosis);
    }
    [1, period].into_iter().find_map(|period| {
        let diagnosis = shortest(&|steps| compare_copies(service, steps, &[], period))?;
        Some(Diagnosis { period, ..diagnosis })
    })
}

/// Whether a method with `&self` changes the state.
pub(crate) fn query_writes(service: &dyn AnyService, steps: &[Step]) -> Option<Failure> {
    let mut instance = Instance::new(service);
    for (at, step) in steps.iter().enumerate() {
        let is_query = matches!(step, Step::Call { call, .. } if !call.method.changes_state);
        let before = is_query.then(|| instance.digest());
        instance.run(slice::from_ref(step)).ok()?;
        if before.is_some_and(|before| before != instance.digest()) {
            return Some(Failure::new(Defect::QueryWrites, at, ""));
        }
    }
    None
}

/// Whether copies diverge although they only run the same steps.
fn differs(service: &dyn AnyService, steps: &[Step], period: usize) -> Option<Failure> {
    let mut failures = (0..TRIES).filter_map(|_| compare_copies(service, steps, &[], period));
    failures.find(|it| matches!(it.defect, Defect::DifferentResults | Defect::DifferentStates))
}

/// Shrinks the steps to those that are needed for the same defect.
pub(crate) fn shorten<S: Clone>(
    steps: &[S], mut failure: Failure, test: impl Fn(&[S]) -> Option<Failure>,
) -> (Vec<S>, Failure) {
    let mut steps = steps.to_vec();
    steps.truncate(failure.at + 1);
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut index = 0;
        while index < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(index..steps.len().min(index + size));
            match test(&fewer) {
                Some(found) if found.defect == failure.defect => {
                    fewer.truncate(found.at + 1);
                    steps = fewer;
                    failure = found;
                }
                _ => index += size,
            }
        }
        size /= 2;
    }
    (steps, failure)
}
