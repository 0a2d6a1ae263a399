//! The coverage of a test: how often each method was called, and how often it changed the state.

use super::any::AnyService;
use super::instance::{Failure, Instance, Step};
use super::methods::{AllMethods, Method};
use super::report::BEGINNING;
use std::collections::BTreeMap;
use std::mem::{replace, take};

/// A method that has not changed the state after this many calls probably never will. With fewer
/// calls, we may just not have generated the right arguments yet.
const ENOUGH_CALLS: u64 = 2_000;
/// A method needs examples if at most one in this many calls changes the state.
const SELDOM: u64 = 50;
/// How many of the calls that changed nothing we show.
const SHOWN_CALLS: usize = 3;

/// The combined coverage of all seeds.
#[derive(Default)]
pub(crate) struct MethodCoverage {
    methods: BTreeMap<&'static str, Uses>,
    /// Whether the state can be serialized. If not, we cannot tell whether it changed.
    is_visible: bool,
}

/// Statistics on the calls to one method.
#[derive(Default)]
struct Uses {
    calls: u64,
    changes: u64,
    /// Some calls that changed nothing, keyed by result.
    in_vain: BTreeMap<String, String>,
}

impl Uses {
    /// Keeps the calls that sort first, so that it does not matter which seed finishes first.
    fn add_in_vain(&mut self, result: String, call: String) {
        let known = self.in_vain.entry(result).or_insert_with(|| call.clone());
        *known = call.min(take(known));
        if self.in_vain.len() > SHOWN_CALLS {
            self.in_vain.pop_last();
        }
    }
}

impl MethodCoverage {
    /// Runs these steps, and counts what they do.
    pub(crate) fn run(&mut self, instance: &mut Instance, steps: &[Step]) -> Result<(), Failure> {
        let mut state = instance.digest();
        for step in steps {
            instance.run(std::slice::from_ref(step))?;
            let Step::Call { call, .. } = step else {
                self.add_timers(step, instance, &mut state);
                continue;
            };
            let uses = self.methods.entry(call.method.name).or_default();
            uses.calls += 1;
            if !call.method.changes_state {
                continue;
            }
            let before = replace(&mut state, instance.digest());
            self.is_visible |= state.is_some();
            if before != state {
                uses.changes += 1;
            } else if uses.changes == 0
                && call.is_usual()
                && let Some(reply) = instance.replies.last()
            {
                uses.add_in_vain(call.show_reply(reply), call.to_string());
            }
        }
        Ok(())
    }

    /// Counts the timers that fired in the latest step.
    fn add_timers(&mut self, step: &Step, instance: &Instance, state: &mut Option<u64>) {
        if !matches!(step, Step::Timers { .. }) || instance.called_timers.is_empty() {
            return;
        }
        let before = replace(state, instance.digest());
        for name in &instance.called_timers {
            let uses = self.methods.entry(name).or_default();
            uses.calls += 1;
            uses.changes += u64::from(before != *state);
        }
    }

    /// Adds the coverage of another seed.
    pub(crate) fn add(&mut self, other: MethodCoverage) {
        self.is_visible |= other.is_visible;
        for (name, other) in other.methods {
            let uses = self.methods.entry(name).or_default();
            uses.calls += other.calls;
            uses.changes += other.changes;
            for (result, call) in other.in_vain {
                uses.add_in_vain(result, call);
            }
        }
    }

    /// A table for the user.
    pub(crate) fn table(&self, service: &dyn AnyService) -> String {
        let mut table = format!("`{}` has had these calls:\n\n", service.name());
        table += &format!("    {:>9}  {:>17}  method\n", "calls", "changed the state");
        for method in service.methods().all() {
            let uses = self.methods.get(method.name);
            let calls = uses.map_or(0, |uses| uses.calls);
            let changes = match uses {
                Some(uses) if method.changes_state => uses.changes.to_string(),
                _ => "-".to_string(),
            };
            table += &format!("    {calls:>9}  {changes:>17}  {}\n", method.name);
        }
        let unused = Uses::default();
        for name in &service.methods().timers {
            let Uses { calls, changes, .. } = self.methods.get(name).unwrap_or(&unused);
            table += &format!("    {calls:>9}  {changes:>17}  {name}, by the cluster itself\n");
        }
        table
    }

    /// A warning for each method that has no examples and rarely changed the state.
    pub(crate) fn warnings(&self, service: &dyn AnyService) -> String {
        let mut warnings = String::new();
        for method in service.methods().all() {
            let name = method.name;
            let Some(Uses { calls, changes, .. }) = self.methods.get(name) else { continue };
            let is_seldom = *calls >= ENOUGH_CALLS && (1..=calls / SELDOM).contains(changes);
            if is_seldom && method.needs_example() {
                let service = service.name();
                warnings += &format!(
                    "warning: `{service}::{name}` changed the state in only {changes} of \
                     {calls} calls, so this test may miss some of its code. Give it arguments that \
                     work: `.example(\"{name}\", …)`\n"
                );
            }
        }
        warnings
    }

    /// Returns an error message if a method never managed to change the state.
    pub(crate) fn error(&self, service: &dyn AnyService) -> Option<String> {
        if !self.is_visible {
            return None;
        }
        let mut methods = service.methods().all();
        let is_useless = |method: &&Method| {
            let uses = self.methods.get(method.name);
            method.may_change_state()
                && uses.is_some_and(|uses| uses.calls >= ENOUGH_CALLS && uses.changes == 0)
        };
        let method = methods.find(is_useless)?;
        let Uses { calls, in_vain, .. } = &self.methods[method.name];
        let name = method.name;
        let mut shown = String::new();
        for (result, call) in in_vain {
            shown += &format!("    {call}  returns {result}\n");
        }
        let advice = if method.needs_example() {
            method.example_advice()
        } else {
            preparation_advice(method, service.methods())
        };
        let service = service.name();
        Some(format!(
            "`{service}::{name}` did not change the state in any of {calls} calls, so this test \
             has not really exercised it. For example:\n\n{shown}\n{advice}\n\n\
             {BEGINNING}\n\n\
             If `{name}` never changes the state, say so: `.changes_nothing(\"{name}\")`."
        ))
    }
}

/// Advice for when a method changes nothing even though its arguments are right.
fn preparation_advice(method: &Method, methods: &AllMethods) -> String {
    let Method { name, types, .. } = method;
    let reason = if types == "()" { "takes no arguments" } else { "has examples" };
    let mut others = Vec::new();
    for other in methods.all() {
        if other.may_change_state() && other.needs_example() {
            others.push(format!("`{}`", other.name));
        }
    }
    let hint = if others.is_empty() {
        "The table above shows which of them rarely changed the state.".to_string()
    } else {
        format!("These methods have no examples yet: {}.", others.join(", "))
    };
    format!(
        "`{name}` {reason}, so other calls must prepare the state that it needs. Give examples for \
         those\n\
         methods too, with values that fit together. {hint}"
    )
}

#[cfg(test)]
#[allow(unreachable_pub)] // Only public methods are replicated.
mod tests {
    use super::*;
    use crate::check::Check;
    use little_raft_methods::replicated;
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Auction {
        price: u64,
    }

    #[replicated]
    impl Auction {
        pub fn bid(&mut self, price: u64) {
            self.price = self.price.max(price);
        }
    }

    #[test]
    fn a_method_that_seldom_changes_the_state_needs_an_example() {
        let warnings = |changes, check: Check<Auction>| {
            let mut coverage = MethodCoverage::default();
            coverage.methods.insert("bid", Uses { calls: 10_000, changes, ..Uses::default() });
            coverage.warnings(&check)
        };
        let warning = warnings(100, Check::new());
        assert!(warning.contains("`Auction::bid` changed the state in only 100 of 10000"));
        assert_eq!(warnings(1_000, Check::new()), "");
        assert_eq!(warnings(100, Check::new().example("bid", (7_u64,))), "");
    }
}
