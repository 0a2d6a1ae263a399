//! Wraps any service so that its history can be checked.
//!
//! The wrapper numbers the commands that its state executes, and puts that *position* in front of
//! each result. So clients see the order of all calls, and no search for one is needed.

use super::held::Held;
use little_raft::Term;
use little_raft_node::macros::Kind;
use little_raft_node::service::{Capture, InMemory, Migrate, NoResult, Storable, answer};
use little_raft_node::testing::{at, at_term};
use little_raft_node::{Client, Durable, Export, OrStop, Records, Service, StoreResult, now};
use little_raft_node_logic::simulation::{Program, at_leader_time, system_time};
use little_raft_node_logic::time::microseconds;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::io::{self, Read};
use std::path::Path;
use std::time::SystemTime;

/// The first byte of arguments that begin with the ID of their call. Timers have none.
const MARK: u8 = 0xff;

thread_local! {
    static EXECUTIONS: RefCell<Vec<Execution>> = const { RefCell::new(Vec::new()) };
    /// The node that runs at the moment reports wrong digests to the divergence check.
    pub(super) static DIVERGES: Cell<bool> = const { Cell::new(false) };
    /// Its methods say that the machine has failed.
    pub(super) static FAILS: Cell<bool> = const { Cell::new(false) };
    /// Its program has a migration that fails.
    pub(super) static IS_BROKEN: Cell<bool> = const { Cell::new(false) };
    /// A timer was called before it was due.
    pub(super) static WAS_EARLY: Cell<bool> = const { Cell::new(false) };
    /// A method was called since this was last taken.
    pub(super) static WAS_CALLED: Cell<bool> = const { Cell::new(false) };
    /// The checkpoint that a durable state opens, and then the one that it has written.
    pub(super) static CHECKPOINT: RefCell<Option<Checkpoint>> = const { RefCell::new(None) };
    /// The position of the state that was last loaded.
    pub(super) static LOADED: Cell<u64> = const { Cell::new(0) };
}

/// A command that a state has executed, or a query that it has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Execution {
    /// The number of commands that the state had executed after this call.
    pub position: u64,
    /// The ID of the call, or `None` for a timer.
    pub call: Option<usize>,
    /// The cluster time, in microseconds since 1970.
    pub time: u64,
    /// What the method returned, or `None` if it panicked.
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

/// The term that methods see at a cluster time. It increases twice a second. Deriving it from the
/// time lets us replay calls without a cluster and get the same results.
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

/// The disk of a durable state.
#[derive(Clone, Debug, Default)]
pub(super) struct Checkpoint {
    state: Vec<u8>,
    records: Records,
}

/// The directory in which a durable state finds its [`CHECKPOINT`]. All others are empty.
pub(super) const CURRENT: &str = "current";

/// To its node it is an [`InMemory`] state, or a [`Durable`] one with a model of a disk.
struct Traced<S, const IS_DURABLE: bool> {
    state: Held<S>,
    position: u64,
    records: Records,
    /// What [`Durable::roll_back`] returns to. It is empty for a new state.
    checkpointed: Vec<u8>,
    /// When the next timer is due, as of the last time that the node asked.
    timer: Cell<Option<u64>>,
}

impl<S: Service, const IS_DURABLE: bool> Traced<S, IS_DURABLE> {
    fn new() -> Self {
        Traced {
            state: Held::create(),
            position: 0,
            records: Records::new(),
            checkpointed: Vec::new(),
            timer: Cell::new(None),
        }
    }

    fn read(from: &mut dyn Read) -> io::Result<Self> {
        let position = read_position(from)?;
        LOADED.set(position);
        Ok(Traced {
            state: Held::load(from)?,
            position,
            records: Records::new(),
            checkpointed: Vec::new(),
            timer: Cell::new(None),
        })
    }

    /// The reference model migrates a new state at the beginning of time, and so must we.
    fn migrate(&mut self, version: u32) -> StoreResult<()> {
        let Some(migrate) = S::MIGRATE else { return Ok(()) };
        if IS_BROKEN.get() {
            return Err("it does not fit the data".into());
        }
        let run = || migrate(self.state.state.get_mut(), version);
        at(system_time(super::BEGIN), || at_term(term_at(super::BEGIN), run))
    }

    /// Writes what comes before a result. Returns the cluster time.
    fn begin_reply(&self, reply: &mut Vec<u8>) -> u64 {
        WAS_CALLED.set(true);
        let time = microseconds(now());
        reply.extend(self.position.to_le_bytes());
        reply.extend(time.to_le_bytes());
        time
    }

    fn write(&self, as_ron: bool) -> Capture {
        let mut state = self.state.capture(as_ron);
        // The store may be closed, and its directory deleted, before the simulated disk is ready.
        if S::KIND.is_durable {
            let mut bytes = Vec::new();
            let exported = state(&mut bytes);
            state = Box::new(move |to| exported.and_then(|()| to.write_all(&bytes)));
        }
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

impl<S: Service> InMemory for Traced<S, false> {
    fn create() -> Self {
        Traced::new()
    }

    fn capture(&self) -> Capture {
        self.write(false)
    }

    fn capture_as_ron(&self) -> Capture {
        self.write(true)
    }

    fn load(from: &mut dyn Read) -> io::Result<Self> {
        Traced::read(from)
    }

    fn view(&self) -> io::Result<Self> {
        Ok(Traced { state: self.state.view()?, position: self.position, ..Traced::new() })
    }

    fn try_load(from: &mut dyn Read) -> io::Result<()> {
        read_position(from)?;
        (S::KIND.try_load)(from)
    }

    fn restored(&mut self) {
        (S::KIND.restored)(self.state.state.get_mut());
    }
}

impl<S: Service> Durable for Traced<S, true> {
    fn open(dir: &Path) -> StoreResult<Self> {
        match CHECKPOINT.take() {
            Some(Checkpoint { state, records }) if dir == Path::new(CURRENT) => {
                let opened = Traced::read(&mut &state[..])?;
                Ok(Traced { records, checkpointed: state, ..opened })
            }
            _ => Ok(Traced::new()),
        }
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(self.records.clone())
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        if FAILS.get() {
            return Err("the disk is full".into());
        }
        self.records.extend(changed.clone());
        self.records.retain(|key, _| !removed.contains(key));
        let mut state = Vec::new();
        self.write(false)(&mut state)?;
        self.checkpointed.clone_from(&state);
        CHECKPOINT.set(Some(Checkpoint { state, records: self.records.clone() }));
        Ok(())
    }

    fn export(&self) -> StoreResult<Export> {
        let capture = self.write(false);
        Ok(Box::new(|to| Ok(capture(to)?)))
    }

    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        *self = Traced::read(from)?;
        Ok(())
    }

    fn roll_back(&mut self) -> StoreResult<()> {
        self.state = Durable::view(self)?.state;
        Ok(())
    }

    fn view(&self) -> StoreResult<Self> {
        if self.checkpointed.is_empty() {
            return Ok(Traced::new());
        }
        Ok(Traced::read(&mut &self.checkpointed[..])?)
    }

    fn restored(&mut self) {
        (S::KIND.restored)(self.state.state.get_mut());
    }
}

impl<S: Service> Storable for Traced<S, true> {
    const KIND: Kind<Self> = Kind::DURABLE;
}

impl<S: Service, const IS_DURABLE: bool> Service for Traced<S, IS_DURABLE>
where
    Self: Storable,
{
    const COMMANDS: &'static [&'static str] = S::COMMANDS;
    const QUERIES: &'static [&'static str] = S::QUERIES;
    const VERSION: u32 = S::VERSION;
    const MIGRATE: Option<Migrate<Self>> = match S::MIGRATE {
        Some(_) => Some(Self::migrate),
        None => None,
    };
    type Client = Client;

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        let (call, arguments) = split_id(arguments);
        // The node is about to stop, because it was rolled back to a program without this method.
        if !S::COMMANDS.contains(&method) {
            return Err(NoResult::Method);
        }
        self.position += 1;
        if FAILS.get() {
            Err::<(), _>("the disk is full").or_stop();
        }
        let time = self.begin_reply(reply);
        if call.is_none() && self.timer.get().is_none_or(|timer| time < timer) {
            WAS_EARLY.set(true);
        }
        // Record the execution first, because the method may panic.
        let execution = Execution { position: self.position, call, time, result: None };
        EXECUTIONS.with_borrow_mut(|executions| executions.push(execution));
        let start = reply.len();
        at_term(term_at(time), || self.state.state.get_mut().apply(method, arguments, reply))?;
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
        let (_, arguments) = split_id(arguments);
        let query = || self.state.state.borrow().query(method, arguments, reply);
        // Like the term, the leader's time has to follow from `time`, so that we can repeat the call.
        at_term(term_at(time), || at_leader_time(system_time(time), query))
    }

    fn next_timer(&self, is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        let next = self.state.state.borrow().next_timer(is_enabled);
        self.timer.set(next.map(|(time, _)| microseconds(time)));
        next
    }
}

/// One version of a program that a simulated node can run.
#[derive(Clone, Debug)]
pub struct Binary {
    pub(super) program: Program,
    pub(super) position: fn(&dyn Any) -> u64,
    pub(super) timer: fn(&dyn Any) -> Option<u64>,
    pub(super) version: u32,
    has_migration: bool,
    pub(super) is_broken: bool,
}

/// Nodes cannot tell two programs apart if they have the same capabilities.
impl PartialEq for Binary {
    fn eq(&self, other: &Binary) -> bool {
        self.program.capabilities == other.program.capabilities
    }
}

impl Binary {
    /// The program that replicates this service.
    pub fn of<S: Service>() -> Binary {
        if const { S::KIND.is_durable } {
            Binary::durable::<S>()
        } else {
            Binary::new::<S, false>()
        }
    }

    /// Like [`of`](Self::of), but the node treats the state as durable, whether it is or not.
    pub fn durable<S: Service>() -> Binary {
        Binary::new::<S, true>()
    }

    /// Another build of this program, whose migration has another checksum, and always fails.
    pub fn with_broken_migration(mut self) -> Binary {
        let version = self.version_capability();
        self.program.capabilities.remove(&version);
        self.program.capabilities.insert(format!("{version} (checksum 00000bad)"));
        Binary { is_broken: true, ..self }
    }

    fn version_capability(&self) -> String {
        format!("cluster version {}", self.version)
    }

    pub(super) fn has(&self, capability: &str) -> bool {
        self.program.capabilities.contains(capability)
    }

    /// Whether enabling this capability runs the program's latest migration.
    pub(super) fn migrates_to(&self, capability: &str) -> bool {
        self.has_migration && self.version > 1 && capability.starts_with(&self.version_capability())
    }

    fn new<S: Service, const IS_DURABLE: bool>() -> Binary
    where
        Traced<S, IS_DURABLE>: Storable,
    {
        Binary {
            program: Program::of::<Traced<S, IS_DURABLE>>(),
            position: |state| {
                state.downcast_ref::<Traced<S, IS_DURABLE>>().map_or(0, |state| state.position)
            },
            timer: |state| state.downcast_ref::<Traced<S, IS_DURABLE>>()?.timer.get(),
            version: S::VERSION,
            has_migration: S::MIGRATE.is_some(),
            is_broken: false,
        }
    }
}
