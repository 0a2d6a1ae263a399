//! What every node holds: the user's state, the sessions of the clients, and the members' addresses.

use crate::state::context::{at, at_version, microseconds, time, with_digest};
use crate::state::keys::Keys;
use crate::state::limits::Limits;
use crate::state::results::{Agreed, Difference, Opinion, Results};
use crate::state::second_copy::{Returned, SecondCopy};
use crate::state::service::{Capture, NoResult, Service};
use crate::state::sessions::Sessions;
use crate::state::timers::{call_due, stays_due};
use crate::state::transition::{
    CallKey, Directory, Item, SessionCall, Transition, items, read_item, version_of,
};
use crate::wire::encoding::encode;
use crate::wire::frames::{Ending, Query, refused};
use crate::wire::nesting::with_new_arguments;
use crate::wire::reminder::{REMIND_AFTER, Reminder};
use crate::wire::survey::mix_bytes;
use crate::wire::values::packed_unit;
use bytes::Bytes;
use little_raft::Index;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::mem::{replace, take};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The replicated state of a cluster.
pub(crate) struct Machine<S> {
    state: S,
    shared: Shared,
    /// The version of the rules.
    version: u32,
    /// In debug builds.
    second_copy: Option<SecondCopy<S>>,
    /// Digests of what the latest calls have returned, to compare the nodes. The results for clients are in the sessions.
    results: Results,
    /// What this node says about them, since this was last asked.
    opinion: Option<(Opinion, Vec<u8>)>,
    /// The directory has changed since it was last looked at.
    directory_is_new: bool,
    /// A method was called that may have changed the state, since this was last asked.
    state_is_new: bool,
    /// Warns of a method that is due again as soon as it was called.
    stays_due: Reminder,
    keys_are_full: Reminder,
    pub(crate) limits: Limits,
}

/// The part of it that is not the user's.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Shared {
    sessions: Sessions,
    directory: Directory,
    /// The time of the latest transition.
    now: u64,
    keys: Keys,
}

impl<S: Service> Machine<S> {
    /// The state of a new cluster.
    pub(crate) fn new() -> Machine<S> {
        Machine::with(S::create(), Shared::default(), 1, Results::default())
    }

    fn with(state: S, shared: Shared, version: u32, results: Results) -> Machine<S> {
        Machine {
            state,
            shared,
            version,
            second_copy: None,
            results,
            opinion: None,
            directory_is_new: false,
            state_is_new: false,
            stays_due: Reminder::default(),
            keys_are_full: Reminder::default(),
            limits: Limits::default(),
        }
    }

    /// Looks for mistakes in the methods from now on.
    pub(crate) fn add_second_copy(&mut self) {
        self.second_copy = SecondCopy::new(&self.state);
    }

    /// The directory, if it has changed since the last call.
    pub(crate) fn new_directory(&mut self) -> Option<Directory> {
        take(&mut self.directory_is_new).then(|| self.shared.directory.clone())
    }

    /// Whether the state may have changed since the last call.
    pub(crate) fn state_is_new(&mut self) -> bool {
        take(&mut self.state_is_new)
    }

    /// What this node says about the latest results, if an entry has asked for it since it was last taken.
    pub(crate) fn take_opinion(&mut self) -> Option<(Opinion, Vec<u8>)> {
        self.opinion.take()
    }

    /// Whether a snapshot of everything up to this place may be used. If the program of this node does something
    /// else than the others, its state must not replace the one on the disk.
    pub(crate) fn is_agreed(&self, index: Index) -> bool {
        self.results.are_agreed(index)
    }

    /// Applies the transition at this place in the log. Calls `reply` with the result of each of its items, in their
    /// order.
    ///
    /// # Errors
    /// If this program does not have a method that the cluster has already called, cannot read its arguments, or
    /// does something else than the other nodes. The node must stop then.
    pub(crate) fn apply(
        &mut self, index: Index, transition: &Transition, mut reply: impl FnMut(Bytes),
    ) -> Result<(), String> {
        // A new leader may not know yet how far the time was.
        self.shared.now = self.shared.now.max(transition.time);
        self.shared.keys.forget_old(self.shared.now);
        self.call_timers(index)?;
        let mut comparison = None;
        for item in items(&transition.items) {
            let (item, previous) = read_item(item).map_err(|error| {
                format!(
                    "the log has an entry that this program cannot read ({error}): run a newer version of it \
                     on this node"
                )
            })?;
            if let Item::Compare { since, agreed } = item {
                comparison = Some((since, agreed));
            }
            reply(self.apply_item(index, item, previous)?);
        }
        // Only now, because the calls after that item have the same place in the log.
        if let Some((since, agreed)) = comparison {
            self.compare(agreed)?;
            self.opinion = Some(self.results.opinion(since, index));
        }
        Ok(())
    }

    fn compare(&mut self, agreed: Option<Agreed<'_>>) -> Result<(), String> {
        let Some(Difference { index, method }) =
            agreed.and_then(|agreed| self.results.compare(&agreed).err())
        else {
            return Ok(());
        };
        let method = method.and_then(|method| S::COMMANDS.get(method)).unwrap_or(&"a method");
        Err(format!(
            "`{method}` has returned something else on this node than on the others, at place {index} of the log. \
             So this node has stopped; no data is lost. If its program is a new version, start the previous one \
             again, and change the rules as docs/upgrading.md says. If that one stops as well, the wrong data is in \
             a snapshot already: replace this node, see docs/dead-node.md. If all nodes have the same program, \
             `{method}` uses more than the state and its arguments, or the state is damaged: replace the node, too"
        ))
    }

    fn apply_item(
        &mut self, index: Index, item: Item<'_>, previous: Option<u64>,
    ) -> Result<Bytes, String> {
        let directory = &mut self.shared.directory;
        match item {
            Item::Open => return Ok(done(&self.shared.sessions.open(self.shared.now))),
            Item::Call(call) => {
                return self.call_once(&call, previous, |machine| {
                    machine.call(index, call.method, call.arguments)
                });
            }
            Item::KeyedCall { key, call } => {
                return self.call_once(&call, previous, |machine| {
                    machine.call_with_key(index, &key, &call)
                });
            }
            Item::Compare { .. } => return Ok(done(&())),
            Item::Address { id, address } => {
                directory.addresses.insert(id, address.to_string());
            }
            Item::Forget { id } => {
                directory.addresses.remove(&id);
            }
            Item::Enable { abilities } => {
                directory.abilities.extend(abilities.into_iter().map(str::to_string));
                let version = usable_version::<S>(directory)?;
                if replace(&mut self.version, version) != version {
                    log::info!(
                        "the cluster follows version {version} of the rules since place {index} of the log"
                    );
                }
            }
        }
        self.directory_is_new = true;
        Ok(done(&()))
    }

    /// Does a call, unless it was done already, or the call before it was not done yet.
    fn call_once(
        &mut self, call: &SessionCall<'_>, previous: Option<u64>,
        run: impl FnOnce(&mut Self) -> Result<Bytes, String>,
    ) -> Result<Bytes, String> {
        if let Some(reply) = self.shared.sessions.reply(call, self.shared.now) {
            return Ok(reply);
        }
        // The previous call got lost, so the client sends both again.
        if self.must_wait(call.session, previous) {
            return Ok(Bytes::from_static(&[Ending::Retry as u8]));
        }
        let reply = run(self)?;
        self.shared.sessions.remember(call.session, call.number, reply.clone());
        if let Some(limit) = self.limits.max_results {
            self.shared.sessions.limit_results(limit);
        }
        Ok(reply)
    }

    /// Whether the previous call of a session must still be done.
    fn must_wait(&self, session: u64, previous: Option<u64>) -> bool {
        previous.is_some_and(|previous| !self.shared.sessions.is_over(session, previous))
    }

    /// Calls the methods whose time has come.
    fn call_timers(&mut self, index: Index) -> Result<(), String> {
        let due = |machine: &Self| {
            let (at, method) = machine.next_timer()?;
            (at <= machine.shared.now).then_some(method)
        };
        let call =
            |machine: &mut Self, method| machine.call(index, method, &packed_unit()).map(drop);
        if let Some(method) = call_due(self, due, call)? {
            self.stays_due.remind(REMIND_AFTER, &stays_due(method));
        }
        Ok(())
    }

    /// The next time at which the cluster calls a method by itself, in microseconds since 1970, and its name. A timer
    /// counts when the log says that all nodes have it.
    pub(crate) fn next_timer(&self) -> Option<(u64, &'static str)> {
        let enabled = &self.shared.directory.abilities;
        let is_enabled = |method: &str| enabled.contains(method);
        let ask = || catch_unwind(AssertUnwindSafe(|| self.state.next_timer(&is_enabled)));
        let next = at(time(self.shared.now), || at_version(self.version, ask));
        // A panic happens on all nodes alike.
        let (time, method) = next.unwrap_or_default()?;
        Some((microseconds(time), method))
    }

    /// Does a call, unless it is known what the first one with its key has returned.
    fn call_with_key(
        &mut self, index: Index, key: &CallKey<'_>, call: &SessionCall<'_>,
    ) -> Result<Bytes, String> {
        if let Some(reply) = self.shared.keys.reply(call.method, key) {
            if self.shared.keys.are_full(key) {
                self.keys_are_full.warn(
                    "calls with new keys are refused, because the results of earlier ones take all the memory that \
                     --max-keys allows",
                );
            }
            return Ok(reply);
        }
        let reply = self.call(index, call.method, call.arguments)?;
        self.shared.keys.remember(call.method, key, &reply, self.shared.now);
        Ok(reply)
    }

    fn call(&mut self, index: Index, method: &str, arguments: &[u8]) -> Result<Bytes, String> {
        if !self.shared.directory.abilities.contains(method) {
            return Ok(refused(&not_yet_callable(method)));
        }
        self.state_is_new = true;
        let now = time(self.shared.now);
        let version = self.version;
        let run = |state: &mut S| {
            let mut reply = vec![Ending::Done as u8];
            let apply = || state.apply(method, arguments, &mut reply);
            // A panic happens on every node alike, so the states stay the same. What the method has changed before
            // stays changed.
            let apply = || catch_unwind(AssertUnwindSafe(apply));
            let (called, digest) = with_digest(|| at(now, || at_version(version, apply)));
            match called {
                Ok(called) => {
                    let digest = Some(digest.unwrap_or_else(|| mix_bytes(&reply)));
                    Returned { called, reply, digest }
                }
                Err(_) => {
                    Returned { called: Ok(()), reply: vec![Ending::Panicked as u8], digest: None }
                }
            }
        };
        let returned = run(&mut self.state);
        if returned.reply == [Ending::Panicked as u8] {
            log::error!(
                "`{method}` has panicked, see above; what it had changed before stays changed"
            );
        }
        if let Some(mut second) = self.second_copy.take() {
            let on_copy = run(&mut second.copy);
            self.second_copy =
                second.compare(&self.state, method, arguments, &returned, &on_copy)?;
        }
        let place = S::COMMANDS.iter().position(|name| *name == method).unwrap_or(usize::MAX);
        self.results.add(index, place, returned.digest.unwrap_or_default());
        self.limits.result_sizes.record(method, returned.reply.len());
        match returned.called {
            Ok(()) => Ok(returned.reply.into()),
            // The leader has read them before the call entered the log. So this program has other types.
            Err(NoResult::Arguments(problem)) => Err(format!(
                "the log has a call of `{method}` whose arguments this program cannot read: {problem}. Nothing \
                 is lost: run the version of the program that made the call on this node"
            )),
            Err(NoResult::NotYet) => Ok(refused(&format!("`{method}` must not wait"))),
            Err(NoResult::Method) => Err(format!(
                "the cluster uses the method `{method}`, which this program does not have: run a \
                 newer version of it on this node"
            )),
        }
    }

    /// The time of the latest transition.
    pub(crate) fn time(&self) -> u64 {
        self.shared.now
    }

    /// The memory that the keys of calls take, and what is remembered for them, in bytes.
    pub(crate) fn key_bytes(&self) -> u64 {
        self.shared.keys.bytes()
    }

    /// When the next key is forgotten, in microseconds since 1970.
    pub(crate) fn next_key_end(&self) -> Option<u64> {
        self.shared.keys.next_end()
    }

    pub(crate) fn state(&self) -> &S {
        &self.state
    }

    /// Answers a query with the present state. `now` is the time of the cluster.
    pub(crate) fn query(&self, query: &Query<'_>, now: u64) -> Bytes {
        let Query { method, arguments } = query;
        let mut result = vec![Ending::Done as u8];
        let query = || self.state.query(method, arguments, &mut result);
        // A query must not see an earlier time than a call that was applied before it.
        let now = time(now.max(self.shared.now));
        let called = at(now, || at_version(self.version, || with_new_arguments(query)));
        let Ok(called) = called else { return refused(&format!("`{method}` panicked")) };
        match called {
            Ok(()) => result.into(),
            Err(NoResult::Arguments(problem)) => refused(&other_arguments(method, &problem)),
            Err(NoResult::NotYet) => Bytes::from_static(&[Ending::MethodWaits as u8]),
            Err(NoResult::Method) => {
                refused(&format!("the leader runs a version of the program without `{method}`"))
            }
        }
    }

    /// Another cluster begins with this state, from a backup. It has other nodes.
    pub(crate) fn restored(&mut self) {
        self.shared.directory = Directory::default();
        self.version = 1;
        self.state.restored();
    }

    /// Captures everything, to be written by another thread.
    pub(crate) fn capture(&self, as_text: bool) -> Capture {
        let shared = self.shared.clone();
        let state = if as_text { self.state.capture_as_text() } else { self.state.capture() };
        Box::new(move |to| {
            let shared = postcard::to_stdvec(&shared).map_err(io::Error::other)?;
            to.write_all(&(shared.len() as u64).to_le_bytes())?;
            to.write_all(&shared)?;
            let written = catch_unwind(AssertUnwindSafe(|| state(to)));
            written.unwrap_or_else(|_| {
                Err(io::Error::other("the state panicked while it was written"))
            })
        })
    }

    /// Loads what [`capture`](Self::capture) has written at this place in the log.
    pub(crate) fn load(index: Index, from: &mut dyn Read) -> io::Result<Machine<S>> {
        let shared = load_shared(from)?;
        let version = usable_version::<S>(&shared.directory).map_err(io::Error::other)?;
        let results = Results::starting_at(index);
        let mut machine = Machine::with(S::load(from)?, shared, version, results);
        machine.directory_is_new = true;
        machine.state_is_new = true;
        Ok(machine)
    }

    /// Looks whether [`load`](Self::load) can load this without changing anything.
    pub(crate) fn try_load(from: &mut dyn Read) -> io::Result<()> {
        load_shared(from)?;
        catch_unwind(AssertUnwindSafe(|| S::try_load(from)))
            .unwrap_or_else(|_| Err(io::Error::other("the state panicked while it was loaded")))
    }
}

/// The version of the rules that the cluster follows.
///
/// # Errors
/// If this program does not have it.
fn usable_version<S: Service>(directory: &Directory) -> Result<u32, String> {
    let version = version_of(&directory.abilities);
    if version > S::VERSION {
        return Err(format!(
            "the cluster follows version {version} of the rules, and this program has only version {}: run a \
             newer version of it on this node",
            S::VERSION
        ));
    }
    Ok(version)
}

fn load_shared(from: &mut dyn Read) -> io::Result<Shared> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let mut shared = Vec::new();
    from.take(u64::from_le_bytes(length)).read_to_end(&mut shared)?;
    postcard::from_bytes(&shared).map_err(io::Error::other)
}

fn done(value: &impl Serialize) -> Bytes {
    let mut result = vec![Ending::Done as u8];
    encode(value, &mut result);
    result.into()
}

/// Why a method was not called: the arguments are not those that it takes.
pub(crate) fn other_arguments(method: &str, problem: &str) -> String {
    format!("the nodes cannot read the arguments of `{method}`: {problem}")
}

/// Why a method was not called: not all nodes have it.
pub(crate) fn not_yet_callable(method: &str) -> String {
    format!("`{method}` cannot be called yet: a node runs a version of the program without it")
}
