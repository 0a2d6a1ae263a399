//! How a user describes a simulation.

use crate::engine::os::scheduler::Report;
use crate::plan::{BadRelease, Plan, Release, Service, StoreService, erase};
use crate::seeds::{self, Failure};
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Config, Handle, State, Store, StoreResult};
use little_raft_codec::{Outline, StateDigest, digest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A test that is being put together. Its clients get an `R`, and its assertions an `S`. See the
/// [front page](crate) for examples.
#[must_use = "nothing happens until you call `run`"]
pub struct Simulation<R, S> {
    plan: Plan,
    types: PhantomData<fn(&R, &S)>,
}

/// Begins a simulation of a [`State`]. We need `Debug` to tell the story of a failure.
pub fn simulate<S>(initial_state: S) -> Simulation<Handle<S>, S>
where
    S: State<Command: Debug, Outcome: Debug>,
{
    Simulation::of_value(StoreService { open: move || initial_state.clone() })
}

/// Begins a simulation of a [`Store`] that lives in memory. `open` has to return a new store for
/// each start of a replica, so the store must not [keep its position](Store::committed).
///
/// We compare the replicas by their [digests](Store::digest). Without digests, we only check that
/// their snapshots have the same bytes in some order, so consider [`Simulation::compare`].
pub fn simulate_store<S>(open: impl Fn() -> S + Send + Sync + 'static) -> Simulation<Handle<S>, S>
where
    S: Store<Command: Debug, Outcome: Debug>,
{
    Simulation::new(StoreService { open }, |store: &S| match store.digest()? {
        Some(digest) => Ok(digest.into()),
        None => match store.scan()? {
            Some(scan) => scan.run_with_order(),
            None => Ok(store.snapshot()?.fingerprint()?.into()),
        },
    })
}

impl<R: 'static, S: Clone + Serialize + DeserializeOwned + 'static> Simulation<R, S> {
    pub(crate) fn of_value(service: impl Service + 'static) -> Self {
        let mut simulation =
            Self::new(service, |state| Scan::of_live_value(state, None).run_with_order());
        simulation.latest_release().outline = erase(Outline::of::<S>);
        simulation
    }
}

impl<R: 'static, S: 'static> Simulation<R, S> {
    fn new(service: impl Service + 'static, digest: fn(&S) -> StoreResult<StateDigest>) -> Self {
        let release = Release {
            service: Box::new(service),
            clients: Vec::new(),
            tasks: Vec::new(),
            invariants: Vec::new(),
            goals: Vec::new(),
            digest: erase(move |state| digest(state).map_err(|error| error.to_string())),
            outline: Box::new(|_| None),
        };
        Simulation { plan: Plan { releases: vec![release], ..Plan::default() }, types: PhantomData }
    }

    fn latest_release(&mut self) -> &mut Release {
        self.plan.releases.last_mut().expect("a simulation begins with one")
    }

    /// Adds a client. In each replica's process, a thread calls `step` over and over, a few times a
    /// second, until the faults have ended. If the process is killed, `step` ends wherever it is.
    /// If `step` panics, the test fails.
    pub fn client(mut self, step: impl Fn(&R) + Send + Sync + 'static) -> Self {
        self.latest_release().clients.push(erase(step));
        self
    }

    /// Like [`client`](Self::client), but for background work, such as draining an outbox. The task
    /// keeps running while we wait for what must hold [`eventually`](Self::eventually).
    pub fn task(mut self, step: impl Fn(&R) + Send + Sync + 'static) -> Self {
        self.latest_release().tasks.push(erase(step));
        self
    }

    /// Adds assertions that must hold after every log entry. They run at the first replica that
    /// applies the entry, so the state has every write that any client has been told of.
    pub fn invariant(mut self, assert: impl Fn(&S) + Send + Sync + 'static) -> Self {
        self.latest_release().invariants.push(erase(assert));
        self
    }

    /// Adds assertions that must come true at every replica once the faults and the clients have
    /// ended. We retry them for a simulated minute, or for the [`duration`](Self::duration) if that
    /// is longer.
    pub fn eventually(mut self, assert: impl Fn(&S) + Send + Sync + 'static) -> Self {
        self.latest_release().goals.push(erase(assert));
        self
    }

    /// Compares the replicas by this view of their states. The order of its lists counts, so the
    /// view must not have a `HashSet`. In an upgrade, give both releases a view, or neither.
    pub fn compare<V: Serialize>(mut self, view: impl Fn(&S) -> V + Send + Sync + 'static) -> Self {
        let view = Arc::new(view);
        self.latest_release().outline = erase({
            let view = view.clone();
            move |state| Outline::of(&view(state))
        });
        self.latest_release().digest = erase(move |state| {
            digest(&view(state)).map(Into::into).map_err(|error| error.to_string())
        });
        self
    }

    /// Starts with this release, and [upgrades](crate#two-releases) to `new` during the faults.
    /// Each release has its own clients, tasks and assertions, and those that you add afterwards
    /// belong to the new release. All other settings apply to both.
    ///
    /// # Panics
    /// If that makes more than two releases, or if the old release has an
    /// [`eventually`](Self::eventually), which would never run.
    pub fn upgrade_to<NewR, NewS>(mut self, new: Simulation<NewR, NewS>) -> Simulation<NewR, NewS> {
        assert!(self.latest_release().goals.is_empty(), "give `eventually` to the new release");
        self.merge(new, None)
    }

    /// Not part of the public API. Gives this many machines a release with another rule, goes back,
    /// and repairs the members that differ. Before the bad release is installed, all members agree
    /// on a state that includes everything that had happened when `before_check` ran.
    #[doc(hidden)]
    pub fn try_bad_release<NewR, NewS>(
        self, new: Simulation<NewR, NewS>, machines: usize, before_check: fn(), on_begin: fn(),
    ) -> Simulation<NewR, NewS> {
        self.merge(new, Some(BadRelease { machines, before_check, on_begin }))
    }

    fn merge<NewR, NewS>(
        self, new: Simulation<NewR, NewS>, bad_release: Option<BadRelease>,
    ) -> Simulation<NewR, NewS> {
        let old = self.plan;
        let new = new.plan;
        assert!(!old.has_upgrade() && !new.has_upgrade(), "simulate one upgrade at a time");
        let plan = Plan {
            releases: old.releases.into_iter().chain(new.releases).collect(),
            seeds: new.seeds.or(old.seeds),
            voters: new.voters.or(old.voters),
            learners: new.learners.or(old.learners),
            wrong_clocks: new.wrong_clocks.or(old.wrong_clocks),
            has_restore: new.has_restore || old.has_restore,
            duration: new.duration.or(old.duration),
            configure: old.configure.into_iter().chain(new.configure).collect(),
            bad_release,
        };
        Simulation { plan, types: PhantomData }
    }

    /// The seeds to run. Default: `0..20`. The environment overrides this: `SEEDS=500` runs
    /// `0..500`, and `SEED=7` runs only seed 7, and prints its whole story.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.plan.seeds = Some(seeds);
        self
    }

    /// The number of voters. With fewer than three, none is replaced. Default: 3.
    pub fn voters(mut self, count: usize) -> Self {
        self.plan.voters = Some(count);
        self
    }

    /// The number of learners. Default: 0.
    pub fn learners(mut self, count: usize) -> Self {
        self.plan.learners = Some(count);
        self
    }

    /// On this many machines, the [`wall_clock`](crate::wall_clock) keeps jumping to a time that is
    /// up to an hour off, until the faults end. Default: 0.
    pub fn wrong_clocks(mut self, count: usize) -> Self {
        self.plan.wrong_clocks = Some(count);
        self
    }

    /// Once in each run, all disks are lost, and the operator restores a backup that is a few seconds
    /// old. That undoes the writes since then, so your assertions must allow for it.
    pub fn with_restore(mut self) -> Self {
        self.plan.has_restore = true;
        self
    }

    /// For how much simulated time there are faults. Default: 15 s, or 25 s with an upgrade.
    pub fn duration(mut self, duration: Duration) -> Self {
        self.plan.duration = Some(duration);
        self
    }

    /// Changes the replicas' settings. A simulation uses the defaults, except that calls time out
    /// after one or two seconds, and that most seeds take snapshots very early.
    pub fn config(mut self, change: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        self.plan.configure.push(Box::new(change));
        self
    }

    /// Runs the seeds, and prints their faults, and the clients' writes by their results. A test
    /// shows this output with `--nocapture`. If no write has ever succeeded, the simulation fails,
    /// because it has tested nothing.
    ///
    /// # Panics
    /// With the explanation of the first seed that fails, and as [`try_run`](Self::try_run) does.
    #[track_caller]
    pub fn run(self) {
        if let Err(failure) = self.try_run() {
            panic!("{failure}");
        }
    }

    /// Like [`run`](Self::run), but for a test that expects a failure.
    ///
    /// # Errors
    /// The first seed that fails.
    ///
    /// # Panics
    /// If there is no voter or no seed, if a release has no client, if `SEED` or `SEEDS` is not a
    /// number, or if your code blocks the simulator's real thread for a minute.
    pub fn try_run(self) -> Result<(), Failure> {
        seeds::run_all(&Arc::new(self.plan))
    }

    /// Not part of the public API. Runs one seed, only once.
    #[doc(hidden)]
    pub fn report(self, seed: u64, is_traced: bool) -> Report {
        seeds::report(&Arc::new(self.plan), seed, is_traced)
    }
}

impl<R, S> Debug for Simulation<R, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("seeds", &self.plan.seeds).finish_non_exhaustive()
    }
}
