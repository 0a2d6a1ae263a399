//! Wraps any service so that its history can be checked.
//!
//! The wrapper numbers the commands that its state executes, and puts that *position* in front of
//! each result. So clients see the order of all calls, and no search for one is needed.

use little_raft::Term;
use little_raft_node::simulation::{
    self, Applier, Fsm, NodeUpdate, Program, Reporter, Shared, Timeouts,
};
use little_raft_node::{
    Capture, Client, Error, NoResult, OrStop, Service, State, answer, at_term, now,
};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::time::{SystemTime, UNIX_EPOCH};

/// The first byte of arguments that begin with the ID of their call. Timers have none.
const MARK: u8 = 0xff;

thread_local! {
    static EXECUTIONS: RefCell<Vec<Execution>> = const { RefCell::new(Vec::new()) };
    /// The node that runs at the moment reports wrong digests to the divergence check.
    pub(super) static DIVERGES: Cell<bool> = const { Cell::new(false) };
    /// Its methods say that the machine has failed.
    pub(super) static FAILS: Cell<bool> = const { Cell::new(false) };
    /// A method was called since this was last taken.
    pub(super) static WAS_CALLED: Cell<bool> = const { Cell::new(false) };
    /// The position of the state that was last loaded.
    pub(super) static LOADED: Cell<u64> = const { Cell::new(0) };
}

/// A command that a state has executed, or a query that it has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Execution {
    /// How many commands the state had executed afterwards.
    pub position: u64,
    /// The ID of the call. Nothing for a timer.
    pub call: Option<usize>,
    /// The cluster time, in microseconds since 1970.
    pub time: u64,
    /// What the method has returned. Nothing if it has panicked.
    pub result: Option<Vec<u8>>,
}

impl Execution {
    /// Reads the result of a call.
    pub(super) fn read(call: usize, bytes: &[u8]) -> Option<Execution> {
        let (position, rest) = bytes.split_first_chunk()?;
        let (time, result) = rest.split_first_chunk()?;
        let position = u64::from_le_bytes(*position);
        let time = u64::from_le_bytes(*time);
        Some(Execution { position, call: Some(call), time, result: Some(result.to_vec()) })
    }
}

/// The commands that were executed on this thread since the last call.
pub(super) fn take_executions() -> Vec<Execution> {
    EXECUTIONS.take()
}

/// The term that methods see at a cluster time. It grows twice a second. So calls can be repeated
/// without a cluster, with the same results.
pub(crate) fn term_at(time: u64) -> Term {
    1 + (time.saturating_sub(super::BEGIN) / 500_000) as Term
}

pub(super) fn with_id(call: usize, arguments: &[u8]) -> Vec<u8> {
    [&[MARK], &(call as u64).to_le_bytes()[..], arguments].concat()
}

fn split_id(arguments: &[u8]) -> (Option<usize>, &[u8]) {
    match arguments.strip_prefix(&[MARK]).and_then(<[u8]>::split_first_chunk) {
        Some((call, arguments)) => (Some(u64::from_le_bytes(*call) as usize), arguments),
        None => (None, arguments),
    }
}

struct Traced<S> {
    state: S,
    position: u64,
}

impl<S> Traced<S> {
    /// Writes what comes before a result. Returns the cluster time.
    fn begin_reply(&self, reply: &mut Vec<u8>) -> u64 {
        WAS_CALLED.set(true);
        let time = now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
        reply.extend(self.position.to_le_bytes());
        reply.extend(time.to_le_bytes());
        time
    }

    fn with_position(&self, state: Capture) -> Capture {
        let position = self.position;
        Box::new(move |to| {
            to.write_all(&position.to_le_bytes())?;
            state(to)
        })
    }
}

fn read_position(from: &mut dyn Read) -> io::Result<u64> {
    let mut position = [0; 8];
    from.read_exact(&mut position)?;
    Ok(u64::from_le_bytes(position))
}

impl<S: Service> State for Traced<S> {
    fn create() -> Self {
        Traced { state: S::create(), position: 0 }
    }

    fn capture(&self) -> Capture {
        self.with_position(self.state.capture())
    }

    fn capture_as_text(&self) -> Capture {
        self.with_position(self.state.capture_as_text())
    }

    fn load(from: &mut dyn Read) -> io::Result<Self> {
        let position = read_position(from)?;
        LOADED.set(position);
        Ok(Traced { state: S::load(from)?, position })
    }

    fn try_load(from: &mut dyn Read) -> io::Result<()> {
        read_position(from)?;
        S::try_load(from)
    }

    fn restored(&mut self) {
        self.state.restored();
    }
}

impl<S: Service> Service for Traced<S> {
    const COMMANDS: &'static [&'static str] = S::COMMANDS;
    const VERSION: u32 = S::VERSION;
    type Client = Client;

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        let (call, arguments) = split_id(arguments);
        self.position += 1;
        if FAILS.get() {
            Err::<(), _>("the disk is full").or_stop();
        }
        let time = self.begin_reply(reply);
        // It is recorded first, because the method may panic.
        let execution = Execution { position: self.position, call, time, result: None };
        EXECUTIONS.with_borrow_mut(|executions| executions.push(execution));
        let start = reply.len();
        at_term(term_at(time), || self.state.apply(method, arguments, reply))?;
        EXECUTIONS.with_borrow_mut(|executions| {
            if let Some(execution) = executions.last_mut() {
                execution.result = Some(reply[start..].to_vec());
            }
        });
        if DIVERGES.get() {
            answer(&self.position, &mut Vec::new());
        }
        Ok(())
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        S::check(method, split_id(arguments).1)
    }

    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        let time = self.begin_reply(reply);
        at_term(term_at(time), || self.state.query(method, split_id(arguments).1, reply))
    }

    fn next_timer(&self, is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        self.state.next_timer(is_enabled)
    }
}

/// One version of a program that a simulated node can run.
#[derive(Clone, Debug)]
pub struct Binary {
    pub(super) program: Program,
    pub(super) commands: &'static [&'static str],
    pub(super) create: fn(Shared, Timeouts, Reporter) -> Box<dyn Fsm>,
    pub(super) try_load: fn(&mut dyn Read) -> io::Result<()>,
    pub(super) restore: fn(&mut dyn Read) -> io::Result<(Capture, Term)>,
    pub(super) recover: fn(&NodeUpdate, &mut dyn Read) -> Result<Capture, Error>,
    pub(super) position: fn(&dyn Any) -> u64,
}

impl Binary {
    /// The program that replicates this service.
    pub fn of<S: Service>() -> Binary {
        Binary {
            program: Program::of::<Traced<S>>(),
            commands: S::COMMANDS,
            create: |shared, timeouts, report| {
                Box::new(Applier::<Traced<S>>::new(shared, timeouts, None, report))
            },
            try_load: simulation::try_load::<Traced<S>>,
            restore: simulation::restore::<Traced<S>>,
            recover: simulation::recover::<Traced<S>>,
            position: |state| state.downcast_ref::<Traced<S>>().map_or(0, |state| state.position),
        }
    }
}
