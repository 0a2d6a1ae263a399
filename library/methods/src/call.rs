//! Carries out writes and reads. Each is a future that needs no runtime.
//!
//! All waits of a call share one timeout, which counts from `began`. Only the time for which a slow
//! query runs, or a blocking query is pending, does not count.

use crate::command::{Action, Command, Outcome};
use crate::context::{as_query, failed_in};
use crate::error::CallError;
use crate::header::Header;
use crate::pace::TICK;
use crate::service::Service;
use crate::service_store::ServiceStore;
use crate::shared::Shared;
use crate::views;
use little_raft_cluster::{Advice, Bookmark, Error, Handle, Leadership, Pending, STACK_BYTES};
use little_raft_system as system;
use little_raft_system::thread;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// A linearizable read accepts a cluster time that lags by up to this much, so reads cause at most
/// ten writes a second.
const MAX_TIME_LAG_MICROS: u64 = 100_000;
/// A blocking query may be waiting for a time, so it runs this often even if nothing changes.
const RERUN_INTERVAL: Duration = Duration::from_secs(1);

/// A call that is in progress. Either [`wait`](Self::wait) for its result, or `.await` it on any
/// runtime. A write that you drop may still take effect.
#[must_use = "you have to wait for a call to be sure that it happens"]
pub struct Call<R> {
    future: Pin<Box<dyn Future<Output = Result<R, CallError>> + Send>>,
}

/// How fresh the state of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// The read sees every write that returned anywhere before the read began. This needs a quorum.
    #[default]
    Linearizable,
    /// The read sees the log up to this [bookmark](Handle::bookmark).
    AtLeast(Bookmark),
    /// The read sees whatever state this node has, which is never older than what the node has
    /// shown before.
    Stale,
}

/// A running replica, as its calls see it.
pub(crate) struct Node<S: Service> {
    pub(crate) handle: Handle<ServiceStore<S>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) call_timeout: Duration,
}

/// A read of the user's.
pub(crate) struct Query<S, R> {
    pub(crate) source: Source,
    pub(crate) run: Box<QueryFn<S, R>>,
}

/// What a query comes from, which decides when it may run.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    /// The query runs once this method is enabled.
    Method(&'static str),
    /// The query runs once any program is enabled.
    Closure,
    /// The query may always run, because an operator needs to see the data even after the first
    /// migration has failed.
    Console,
}

type QueryFn<S, R> = dyn Fn(&S) -> Poll<Result<R, CallError>> + Send + Sync;

/// Which of the handle's methods a write goes through.
#[derive(Clone)]
pub(crate) enum Submit {
    Normal,
    Essential,
    AsLeader(Leadership),
}

/// The outcome of one run of a query.
enum Run<R> {
    Over(Result<R, CallError>),
    /// The query is a blocking query whose condition is not met yet.
    Pending,
    StateIsNew,
    TimeIsOld,
    Yielded,
}

impl<R> Call<R> {
    pub(crate) fn new(future: impl Future<Output = Result<R, CallError>> + Send + 'static) -> Self {
        Call { future: Box::pin(future) }
    }

    /// Blocks this thread until the call is done.
    ///
    /// # Errors
    /// If the call has failed. [`CallError::advice`] says whether to repeat it.
    pub fn wait(self) -> Result<R, CallError> {
        thread::block_on(self)
    }
}

impl<R> Future for Call<R> {
    type Output = Result<R, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.future.as_mut().poll(context)
    }
}

impl<R> fmt::Debug for Call<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}

impl<S: Service> Node<S> {
    fn submit(&self, submit: &Submit, command: Command) -> Pending<Outcome> {
        match submit {
            Submit::Normal => self.handle.submit(command),
            Submit::Essential => self.handle.submit_essential(command),
            Submit::AsLeader(leadership) => self.handle.submit_as_leader(leadership, command),
        }
    }

    /// Submits a command at once, and resubmits it for as long as it comes too early to run. Each
    /// attempt but the last has been applied without any effect, so the command still takes effect
    /// at most once.
    pub(crate) fn write<F: Fn() -> Command + Send + 'static>(
        self: &Arc<Self>, submit: Submit, command: F,
    ) -> impl Future<Output = Result<Outcome, CallError>> + use<S, F> {
        let node = self.clone();
        let began = system::now();
        let first = node.submit(&submit, command());
        async move {
            let mut outcome = first.await?;
            let mut tried_at = began;
            loop {
                match outcome {
                    Outcome::TooEarly => {}
                    // The stamp in front of our command made some keys expire, which made room.
                    Outcome::NoRoomForKey if node.shared.summary.lock().keys.has_room() => {}
                    outcome => return Ok(outcome),
                }
                node.wait_until_running(began, tried_at).await?;
                tried_at = system::now();
                let attempt = node.in_time(began, node.submit(&submit, command()));
                outcome = attempt.await.unwrap_or(Err(Error::OutcomeUnknown))?;
            }
        }
    }

    /// Like [`write`](Self::write), for a call of a method. Panics are slow to undo, so we may
    /// delay the answer to a call that panics, and later calls of the same method. See
    /// `throttle.rs`.
    pub(crate) fn call_method<F: Fn() -> Command + Send + 'static>(
        self: &Arc<Self>, method: &'static str, submit: Submit, command: F,
    ) -> impl Future<Output = Result<Outcome, CallError>> + use<S, F> {
        let node = self.clone();
        let began = system::now();
        let ticket = self.shared.throttle.lock().admit(method, began);
        let submitted = match ticket {
            Some(ticket) => Ok((ticket, self.write(submit, command))),
            None => Err((submit, command)),
        };
        async move {
            let outcome = match submitted {
                Ok((_ticket, write)) => write.await?,
                // The box keeps the future of every other call small.
                Err((submit, command)) => {
                    Box::pin(node.write_when_admitted(method, began, submit, command)).await?
                }
            };
            if matches!(outcome, Outcome::Failed(CallError::Panicked)) {
                let now = system::now();
                let delay = node.shared.throttle.lock().delay(now);
                let wait = (now - began + delay).min(node.call_timeout);
                let is_over = || (system::now() - began >= wait).then_some(());
                // The call has already run, so we return its outcome even if the replica stops.
                let _ = node.shared.wait_idly_for(is_over).await;
            }
            Ok(outcome)
        }
    }

    /// Submits a call of a method that has recently panicked, once the throttle admits that call.
    /// We wait for at most half of the timeout, which leaves the write enough time to complete.
    async fn write_when_admitted(
        self: &Arc<Self>, method: &str, began: Instant, submit: Submit,
        command: impl Fn() -> Command + Send + 'static,
    ) -> Result<Outcome, CallError> {
        let look = || {
            let now = system::now();
            if now - began > self.call_timeout / 2 {
                return Some(Err(Error::Busy));
            }
            self.shared.throttle.lock().admit(method, now).map(Ok)
        };
        let _ticket = self.shared.wait_idly_for(look).await??;
        let write = self.write(submit, command);
        self.in_time(began, write).await.map_err(|_| Error::OutcomeUnknown)?
    }

    /// Like [`write`](Self::write), as the last step of an operator's call. The timeout counts from
    /// `began`, because the earlier steps have used up part of it.
    pub(crate) async fn write_in_time(
        self: &Arc<Self>, began: Instant, command: impl Fn() -> Command + Send + 'static,
    ) -> Result<Outcome, CallError> {
        if system::now() - began >= self.call_timeout {
            return Err(Error::Timeout.into());
        }
        let write = self.write(Submit::Essential, command);
        self.in_time(began, write).await.map_err(|_| Error::OutcomeUnknown)?
    }

    /// Waits for a step of a call, unless the call's time is up first, or the replica stops.
    pub(crate) async fn in_time<R>(
        &self, began: Instant, step: impl Future<Output = R>,
    ) -> Result<R, Error> {
        let is_late = || (system::now() - began >= self.call_timeout).then_some(());
        let mut timeout = pin!(self.shared.wait_for(is_late));
        let mut step = pin!(step);
        poll_fn(|context| match step.as_mut().poll(context) {
            Poll::Ready(result) => Poll::Ready(Ok(result)),
            Poll::Pending => timeout.as_mut().poll(context).map(|end| end.and(Err(Error::Timeout))),
        })
        .await
    }

    /// Waits until the state is neither new nor frozen, and a moment has passed since `tried_at`. If
    /// we counted from now, a caller that awaits a thousand calls in turn would pause for each.
    async fn wait_until_running(
        &self, call_began: Instant, tried_at: Instant,
    ) -> Result<(), CallError> {
        let look = || {
            let header = self.shared.header();
            let reason = match &header.migration_error {
                Some(error) if header.enabled.is_none() && header.version < S::VERSION => error,
                _ if system::now() - call_began < self.call_timeout => {
                    return (header.running().is_some() && system::now() - tried_at >= TICK)
                        .then_some(Ok(()));
                }
                _ if header.trial.is_some() => "a migration is running: try again later",
                _ if header.enabled.is_none() => "the new group's nodes run different releases",
                _ => return Some(Err(Error::Timeout.into())),
            };
            Some(Err(CallError::NotDone(reason.into())))
        };
        self.shared.wait_for(look).await?
    }

    pub(crate) fn read<R: Send + 'static>(
        self: &Arc<Self>, consistency: Consistency, query: Query<S, R>,
    ) -> Call<R> {
        let permission =
            (consistency == Consistency::Linearizable).then(|| self.handle.read_barrier());
        Call::new(self.clone().run_read(consistency, permission, Arc::new(query)))
    }

    async fn run_read<R: Send + 'static>(
        self: Arc<Self>, consistency: Consistency, permission: Option<Pending<()>>,
        query: Arc<Query<S, R>>,
    ) -> Result<R, CallError> {
        let mut began = system::now();
        if let Some(permission) = permission {
            permission.await?;
        }
        let bookmark = match consistency {
            Consistency::AtLeast(bookmark) => bookmark,
            _ => Bookmark::default(),
        };
        let mut min_time = self.min_time(consistency);
        let mut is_blocking = false;
        loop {
            if is_blocking {
                began = system::now();
            }
            let changes = self.shared.summary.lock().changes;
            let run = match self.run_once(&query, bookmark, min_time, &mut began).await {
                // A blocking query outlasts the loading of a snapshot, or a long migration.
                Err(Error::Timeout | Error::NotCurrent | Error::Busy) if is_blocking => {
                    Run::Pending
                }
                run => run?,
            };
            match run {
                Run::Over(result) => return result,
                Run::StateIsNew => self.wait_until_running(began, system::now()).await?,
                Run::TimeIsOld => match self.tick(began).await {
                    Ok(()) => min_time = 0,
                    Err(_) if is_blocking => self.wait_for_change(changes).await?,
                    Err(error) => return Err(error),
                },
                Run::Yielded => {
                    return Err(CallError::NotDone("the query took more than a minute".into()));
                }
                Run::Pending => {
                    is_blocking = true;
                    self.wait_for_change(changes).await?;
                    min_time = self.min_time(consistency);
                }
            }
        }
    }

    /// Brings the cluster time up to date. A tick that is applied late does no harm, so all errors
    /// are definite.
    pub(crate) async fn tick(self: &Arc<Self>, began: Instant) -> Result<(), CallError> {
        let write = self.write(Submit::Essential, || Command::new(&Action::Tick));
        match self.in_time(began, write).await? {
            Ok(_) => Ok(()),
            Err(error) if error.advice() != Advice::OutcomeUnknown => Err(error),
            Err(_) => Err(Error::Timeout.into()),
        }
    }

    /// Waits until a blocking query should run again. It only fails if the replica stops.
    async fn wait_for_change(&self, changes: u64) -> Result<(), Error> {
        let _blocked = self.shared.blocked_queries.enter();
        // While a follower has a subscriber, it gets each new entry without delay, so we notice the
        // change sooner.
        let _subscription = self.handle.subscribe();
        let ran_at = system::now();
        let has_changed = || self.shared.summary.lock().changes != changes;
        let is_due = || has_changed() || system::now() - ran_at >= RERUN_INTERVAL;
        self.shared.wait_for(|| is_due().then_some(())).await
    }

    /// The oldest cluster time that a read may see.
    fn min_time(&self, consistency: Consistency) -> u64 {
        if consistency != Consistency::Linearizable {
            return 0;
        }
        let stamp = self.shared.clock.lock().stamp(system::now());
        stamp.map_or(u64::MAX, |stamp| stamp.time.saturating_sub(MAX_TIME_LAG_MICROS))
    }

    /// Runs a query on the state and, if it yields, on a view.
    async fn run_once<R: Send + 'static>(
        &self, query: &Arc<Query<S, R>>, bookmark: Bookmark, min_time: u64, began: &mut Instant,
    ) -> Result<Run<R>, Error> {
        let on_state = |store: &ServiceStore<S>| {
            store.show(|state, header| query.run_on(state, header, &self.shared, min_time, || true))
        };
        let run = self.in_time(*began, self.handle.read_at(bookmark, on_state)).await??;
        if !matches!(run, Run::Yielded) {
            return Ok(run);
        }
        let has_room = || self.shared.views.lock().try_begin(system::now()).then_some(());
        let queued = self.shared.queued_queries.enter();
        match self.in_time(*began, self.shared.wait_for(has_room)).await {
            Err(Error::Timeout) => return Err(Error::Busy),
            result => result??,
        }
        drop(queued);
        let slot = ViewSlot { shared: self.shared.clone() };
        let (sender, receiver) = oneshot::async_channel();
        let (has_view, view_taken) = oneshot::async_channel();
        let handle = self.handle.clone();
        let query = query.clone();
        // Once we drop `interest`, nobody waits for the result any more.
        let interest = Arc::new(());
        let watched = Arc::downgrade(&interest);
        let on_view = move || {
            // Taking a view needs a checkpoint, which is too slow for an async caller's thread.
            let view = handle.read_stale(ServiceStore::view);
            drop(handle);
            let _ = has_view.send(());
            let shared = slot.shared.clone();
            let began = system::now();
            let must_yield = move || {
                let is_wanted = watched.strong_count() > 0 && shared.stop.get().is_none();
                !is_wanted || system::now() - began > views::MAX_AGE
            };
            let run = view.map(|view| match view {
                Ok((state, header)) => {
                    query.run_on(&state, &header, &slot.shared, min_time, must_yield)
                }
                Err(error) => Run::no_view(&error),
            });
            let _ = sender.send(run);
        };
        if let Err(error) = thread::spawn_with_stack("slow query", STACK_BYTES, on_view) {
            return Ok(Run::no_view(&error));
        }
        // If the thread has panicked, `receiver` tells us.
        let _ = self.in_time(*began, view_taken).await?;
        let running_since = system::now();
        let run = receiver.await.unwrap_or(Ok(Run::Over(Err(CallError::Panicked))));
        *began += system::now() - running_since;
        drop(interest);
        self.shared.stop.get().map_or(run, |reason| Err(reason.clone()))
    }
}

impl<S, R> Query<S, R> {
    fn run_on(
        &self, state: &S, header: &Header, shared: &Shared, min_time: u64,
        must_yield: impl Fn() -> bool + 'static,
    ) -> Run<R> {
        let stopped = Run::Over(Err(Error::Stopped.into()));
        if shared.failure.get().is_some() {
            return stopped;
        }
        let name = match (self.source, &header.enabled) {
            (Source::Console, _) => "sql",
            (_, None) => return Run::StateIsNew,
            (Source::Closure, _) => "read",
            (Source::Method(method), Some(program)) if program.queries.contains(method) => method,
            (Source::Method(method), _) => return Run::Over(Err(CallError::not_enabled(method))),
        };
        let (result, signs) =
            as_query(must_yield, || header.local_context().run(|| (self.run)(state)));
        match result {
            Err(failure) => {
                let _ = shared.failure.set(failed_in(name, failure).to_string());
                stopped
            }
            _ if signs.has_asked_for_time && header.time < min_time => Run::TimeIsOld,
            _ if signs.has_yielded => Run::Yielded,
            Ok(Ok(Poll::Ready(result))) => Run::Over(result),
            Ok(Ok(Poll::Pending)) => Run::Pending,
            Ok(Err(_)) => Run::Over(Err(CallError::Panicked)),
        }
    }
}

impl<R> Run<R> {
    fn no_view(reason: &dyn fmt::Display) -> Run<R> {
        Run::Over(Err(CallError::NotDone(format!("a slow query cannot get a view: {reason}"))))
    }
}

/// One of the limited slots for views. Dropping this value frees the slot.
struct ViewSlot {
    shared: Arc<Shared>,
}

impl Drop for ViewSlot {
    fn drop(&mut self) {
        self.shared.views.lock().end();
        self.shared.announce();
    }
}
