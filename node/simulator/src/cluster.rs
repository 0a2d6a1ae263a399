//! Runs a service in a simulated cluster, and compares the results with an unreplicated run.

use crate::any::AnyService;
use crate::corpus::Corpus;
use crate::coverage::MethodCoverage;
use crate::methods::Call;
use crate::reference::{Instance, Step, difference, forgets, query_writes, with_snapshots};
use crate::simulator::Random;
use crate::simulator::{self, BEGIN, Binary, Execution, History, Scenario, Workload};
use little_raft_node_logic::simulation::Code;
use rand::RngExt;

/// Random calls of a service.
pub(crate) struct Calls<'s> {
    service: &'s dyn AnyService,
    /// Indexed by call ID.
    calls: Vec<Call>,
    /// The values seen in arguments and results.
    corpus: Corpus,
    /// A call whose arguments the nodes cannot decode. We skip it, since the leader would refuse
    /// it.
    unreadable: Option<Call>,
}

fn reply(result: &[u8]) -> Vec<u8> {
    [&[Code::Done as u8], result].concat()
}

impl Workload for Calls<'_> {
    fn binaries(&self, _: &Scenario) -> Vec<Binary> {
        vec![self.service.binary()]
    }

    fn next_call(&mut self, random: &mut Random) -> Option<simulator::Call> {
        let methods = self.service.methods();
        let query = random.random_ratio(1, 4).then(|| methods.draw_query(random, &mut self.corpus));
        let call = query.flatten().or_else(|| methods.draw_command(random, &mut self.corpus))?;
        if call.method.changes_state && !self.service.accepts(&call) {
            self.unreadable.get_or_insert(call);
            return None;
        }
        let text = call.to_string();
        let arguments = call.arguments.bytes.to_vec();
        let method = call.method.name;
        let is_command = call.method.changes_state;
        self.calls.push(call);
        Some(simulator::Call { method, text, arguments, is_command })
    }

    fn observe(&mut self, call: usize, result: &[u8]) {
        self.calls[call].remember(&reply(result), &mut self.corpus);
    }

    fn is_same_result(&self, call: usize, one: &[u8], other: &[u8]) -> bool {
        one == other || self.calls[call].method.is_same_reply(&reply(one), &reply(other))
    }
}

/// All commands and the queries between them, in the order in which they took effect.
pub(crate) fn executions(history: &History) -> Vec<Execution> {
    let mut executions = [&history.commands[..], &history.queries].concat();
    // The sort is stable, so a command comes before the queries that have seen it.
    executions.sort_by_key(|execution| execution.position);
    // One step calls all timers that are due.
    executions
        .dedup_by(|next, first| (next.call, first.call, next.time) == (None, None, first.time));
    executions
}

impl<'s> Calls<'s> {
    pub(crate) fn new(service: &'s dyn AnyService) -> Calls<'s> {
        Calls {
            service,
            calls: Vec::new(),
            unreadable: None,
            corpus: service.methods().corpus.clone(),
        }
    }

    pub(crate) fn steps(&self, executions: &[Execution]) -> Vec<Step> {
        let step = |&Execution { call, time, .. }: &Execution| match call {
            Some(call) => Step::Call { call: self.calls[call].clone(), time },
            None => Step::Timers { time },
        };
        let unreadable = self.unreadable.clone().map(|call| Step::Call { call, time: BEGIN });
        unreadable.into_iter().chain(executions.iter().map(step)).collect()
    }

    /// Runs the same calls without a cluster, and compares the results.
    pub(crate) fn compare(&self, executions: &[Execution]) -> Result<MethodCoverage, String> {
        let steps = self.steps(executions);
        let mut reference = Instance::new(self.service);
        reference.run(&steps, false).map_err(|_| "a method fails")?;
        for (execution, expected) in executions.iter().zip(&reference.replies) {
            let Some(call) = execution.call.map(|call| &self.calls[call]) else { continue };
            let reply = reply(execution.result.as_deref().unwrap_or_default());
            if !call.method.is_same_reply(&reply, expected) {
                let reply = call.show_reply(&reply);
                let expected = call.show_reply(expected);
                return Err(format!(
                    "`{call}` returned {reply} in a cluster, but {expected} without one."
                ));
            }
        }
        if self.service.is_durable() && forgets(self.service, &with_snapshots(&steps, 7)).is_some()
        {
            return Err("the state does not survive a crash or an export".into());
        }
        if query_writes(self.service, &steps).is_some() {
            return Err("a `&self` method changes the state".into());
        }
        let mut coverage = MethodCoverage::default();
        let mut other = Instance::new(self.service);
        coverage.run(&mut other, &steps).map_err(|_| "a method fails")?;
        let Some(failure) = difference(&reference, &other, &steps) else { return Ok(coverage) };
        match steps.get(failure.at) {
            Some(Step::Call { call, .. }) => {
                Err(format!("the same calls, up to `{call}`, do not always have the same result"))
            }
            _ => Err("new states are not always the same".into()),
        }
    }
}
