//! What the user wants to have simulated. Its types are erased, so that the rest of this package is
//! compiled only once.

use crate::engine::os::scheduler::MachineID;
use little_raft_cluster::health::Health;
use little_raft_cluster::store::{Bytes, Encode};
use little_raft_cluster::{Config, Error, Handle, Host, Store};
use little_raft_codec::{Outline, StateDigest};
use std::any::Any;
use std::cell::OnceCell;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const GROUP: &str = "main";
/// Where each machine keeps its backup.
pub(crate) const BACKUP: &str = "/srv/backup";

/// A position in [`Plan::releases`].
pub(crate) type ReleaseID = usize;
pub(crate) const OLD: ReleaseID = 0;
pub(crate) const NEW: ReleaseID = 1;

/// A closure of the user's, which knows the type of its argument.
pub(crate) type Closure<R = ()> = Box<dyn Fn(&dyn Any) -> R + Send + Sync>;
type Configure = Box<dyn Fn(&mut Config) + Send + Sync>;

/// A setting is `None` unless the user has chosen it.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) releases: Vec<Release>,
    pub(crate) seeds: Option<Range<u64>>,
    pub(crate) voters: Option<usize>,
    pub(crate) learners: Option<usize>,
    pub(crate) wrong_clocks: Option<usize>,
    pub(crate) has_restore: bool,
    pub(crate) duration: Option<Duration>,
    pub(crate) configure: Vec<Configure>,
    pub(crate) bad_release: Option<BadRelease>,
}

/// As in `Simulation::try_bad_release`.
#[derive(Clone, Copy)]
pub(crate) struct BadRelease {
    pub(crate) machines: usize,
    /// `before_check` runs before the members are compared, and `on_begin` after they have all
    /// agreed.
    pub(crate) before_check: fn(),
    pub(crate) on_begin: fn(),
}

pub(crate) struct Release {
    pub(crate) service: Box<dyn Service>,
    /// Clients and tasks get what [`Replica::for_clients`] returns.
    pub(crate) clients: Vec<Closure>,
    pub(crate) tasks: Vec<Closure>,
    /// The remaining closures get the state.
    pub(crate) invariants: Vec<Closure>,
    pub(crate) goals: Vec<Closure>,
    pub(crate) digest: Closure<Result<StateDigest, String>>,
    /// What the digest covers, if we can inspect the state's structure.
    pub(crate) outline: Closure<Option<Outline>>,
}

/// All that differs between a store and a `#[replicated]` struct.
pub(crate) trait Service: Send + Sync {
    fn start(&self, host: &Host, config: Config) -> io::Result<Rc<dyn Replica>>;

    /// Shows the user's state in a store, unless it has none yet.
    fn show(&self, store: &dyn Any, look: &mut dyn FnMut(&dyn Any));

    /// Fails while the data does not have this release's version.
    fn check_migrated(&self, _replica: &dyn Replica) -> Result<(), String> {
        Ok(())
    }

    /// `None` if `command` is not one of the user's commands.
    fn describe_command(&self, command: &Bytes) -> Option<String>;

    fn describe_outcome(&self, command: &Bytes, outcome: &dyn Any) -> String;

    /// Whether the user's code has produced this outcome.
    fn is_success(&self, _outcome: &dyn Any) -> bool {
        true
    }
}

/// The methods of a [`Handle`] that we need. Only threads of its own process may call them.
pub(crate) trait Replica {
    fn for_clients(&self) -> &dyn Any;
    fn health(&self) -> Health;
    fn read(&self, read: &mut dyn FnMut(&dyn Any)) -> Result<(), Error>;
    fn add(&self, address: &str, as_voter: bool) -> Result<(), Error>;
    fn probe_voters(&self) -> Result<(), Error>;
    fn check_consistency(&self) -> Result<(), Error>;
    fn replace_data(&self) -> Result<(), Error>;
    fn write_backup(&self) -> io::Result<()>;
    fn bootstrap_from_backup(&self) -> Result<(), Error>;
    fn stop(&self);
    fn wait_until_stopped(&self) -> io::Result<()>;
}

thread_local! {
    static PLAN: OnceCell<Arc<Plan>> = const { OnceCell::new() };
}

pub(crate) fn plan() -> Arc<Plan> {
    let plan = PLAN.with(|plan| plan.get().cloned());
    plan.expect("call this from a closure that you have given to a simulation")
}

impl Plan {
    /// Makes this the plan of the run on the calling thread.
    pub(crate) fn install(self: Arc<Plan>) {
        PLAN.with(|plan| _ = plan.set(self));
    }

    pub(crate) fn has_upgrade(&self) -> bool {
        self.releases.len() > NEW
    }

    /// The first machines are the voters, and the rest are the learners.
    pub(crate) fn last_voter(&self) -> MachineID {
        self.voters.unwrap_or(3)
    }

    pub(crate) fn last_machine(&self) -> MachineID {
        self.last_voter() + self.learners.unwrap_or(0)
    }

    /// The default is enough for about ten faults, or for a rollout with a rollback.
    pub(crate) fn duration(&self) -> Duration {
        self.duration.unwrap_or(Duration::from_secs(if self.has_upgrade() { 25 } else { 15 }))
    }
}

pub(crate) fn downcast<T: 'static>(value: &dyn Any) -> &T {
    value.downcast_ref().expect("a release only meets its own types")
}

pub(crate) fn erase<T: 'static, R>(run: impl Fn(&T) -> R + Send + Sync + 'static) -> Closure<R> {
    Box::new(move |value| run(downcast(value)))
}

/// A `State` or a `Store`.
pub(crate) struct StoreService<F> {
    pub(crate) open: F,
}

impl<S, F> Service for StoreService<F>
where
    S: Store<Command: Debug, Outcome: Debug>,
    F: Fn() -> S + Send + Sync,
{
    fn start(&self, host: &Host, config: Config) -> io::Result<Rc<dyn Replica>> {
        let replica = host.start(GROUP, config, (self.open)())?;
        Ok(Rc::new(Running { replica, handle_of: |handle| handle }))
    }

    fn show(&self, store: &dyn Any, look: &mut dyn FnMut(&dyn Any)) {
        look(store);
    }

    fn describe_command(&self, command: &Bytes) -> Option<String> {
        Some(format!("{:?}", S::Command::decode(command, S::UNCHECKED_FIELDS).ok()?))
    }

    fn describe_outcome(&self, _: &Bytes, outcome: &dyn Any) -> String {
        format!("{:?}", downcast::<S::Outcome>(outcome))
    }
}

/// What clients get, and how to find the handle in it.
pub(crate) struct Running<R, S: Store> {
    pub(crate) replica: R,
    pub(crate) handle_of: fn(&R) -> &Handle<S>,
}

impl<R, S: Store> Running<R, S> {
    fn handle(&self) -> &Handle<S> {
        (self.handle_of)(&self.replica)
    }
}

impl<R: 'static, S: Store> Replica for Running<R, S> {
    fn for_clients(&self) -> &dyn Any {
        &self.replica
    }

    fn health(&self) -> Health {
        self.handle().health()
    }

    fn read(&self, read: &mut dyn FnMut(&dyn Any)) -> Result<(), Error> {
        self.handle().read(|store| read(store)).wait()
    }

    fn add(&self, address: &str, as_voter: bool) -> Result<(), Error> {
        let add = if as_voter { Handle::add_voter } else { Handle::add_learner };
        add(self.handle(), address).wait()
    }

    fn probe_voters(&self) -> Result<(), Error> {
        self.handle().probe_voters().wait()
    }

    fn check_consistency(&self) -> Result<(), Error> {
        self.handle().check_consistency().wait()
    }

    fn replace_data(&self) -> Result<(), Error> {
        self.handle().replace_data().wait()
    }

    fn write_backup(&self) -> io::Result<()> {
        self.handle().write_backup(BACKUP)
    }

    fn bootstrap_from_backup(&self) -> Result<(), Error> {
        self.handle().bootstrap_from(BACKUP)
    }

    fn stop(&self) {
        // The thread that has started the replica looks at its error.
        let _ = self.handle().stop();
    }

    fn wait_until_stopped(&self) -> io::Result<()> {
        self.handle().wait_until_stopped()
    }
}
