//! `Replicated`, the handle through which a program uses its node.

use crate::call::{Call, Consistency, Node, Query, Source, Submit};
use crate::clock::TOLERANCE;
use crate::command::{Action, Command, Outcome, Step};
use crate::console::Table;
use crate::error::CallError;
use crate::header::Program;
use crate::health;
use crate::keys::Key;
use crate::maintenance::Maintenance;
use crate::service::{NoResult, Reply, Service};
use crate::service_store::ServiceStore;
use crate::shared::Shared;
use crate::state::Kind;
use little_raft_cluster::backup::has_data;
use little_raft_cluster::feed::{Boundary, Cursor, Excerpt, Feed, Lookup, Page};
use little_raft_cluster::{Config, Error, Handle, Host, Leadership, Stopped, Term};
use little_raft_codec::structure::{mix, mix_bytes};
use little_raft_codec::{decode, digest_exactly, encode_command, encode_compact};
use little_raft_system as system;
use little_raft_system::thread::{self, JoinHandle};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::task::Wake;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

/// A key is stored, and often comes from a stranger. This is plenty for any ID.
const MAX_KEY_BYTES: usize = 256;

/// A running replica of a `#[replicated]` state. See the front page for an example.
///
/// Clones and clients refer to the same replica, which stops once all clones and clients are
/// dropped.
pub struct Replicated<S: Service> {
    running: Arc<Running<S>>,
}

struct Running<S: Service> {
    node: Arc<Node<S>>,
    maintenance: Option<JoinHandle>,
}

/// Where a host with this directory keeps a group's durable state.
pub(crate) fn state_dir(host_dir: &Path, group: &str) -> PathBuf {
    host_dir.join("state").join(group)
}

impl<S: Service> Replicated<S> {
    /// Starts this process's replica of a group, like [`Host::start`]. A SQLite database
    /// lives in `state/GROUP` in the host's directory, which [`Host::erase`] leaves for you
    /// to delete.
    ///
    /// # Errors
    /// As for [`Host::start`] and [`ServiceStore::open`].
    pub fn start(host: &Host, group: &str, config: Config) -> io::Result<Replicated<S>> {
        // `has_data` refuses a malformed group name before we make a path of it.
        has_data(host.dir(), group)?;
        let store = ServiceStore::open(state_dir(host.dir(), group))?;
        Replicated::start_with(config, store, |config, store| host.start(group, config, store))
    }

    /// Like [`start`](Self::start), but with a store that you have opened, and perhaps restored.
    /// `start` must pass its arguments on to [`Host::start`], or to `Admin::start` of the package
    /// `little_raft_admin`.
    ///
    /// # Errors
    /// If `start` fails, or if no thread can be started.
    pub fn start_with(
        config: Config, store: ServiceStore<S>,
        start: impl FnOnce(Config, ServiceStore<S>) -> io::Result<Handle<ServiceStore<S>>>,
    ) -> io::Result<Replicated<S>> {
        let shared = store.shared.clone();
        let wall_clock = store.wall_clock;
        let call_timeout = config.call_timeout;
        Replicated::around(start(config, store)?, shared, wall_clock, call_timeout)
    }

    /// Wraps a replica that has just been started, and spawns its maintenance thread. `shared`
    /// comes from the replica's store.
    pub(crate) fn around(
        handle: Handle<ServiceStore<S>>, shared: Arc<Shared>, wall_clock: fn() -> SystemTime,
        call_timeout: Duration,
    ) -> io::Result<Replicated<S>> {
        shared.throttle.lock().set_call_timeout(call_timeout);
        let for_health = shared.clone();
        let program = Program::of::<S>();
        handle.amend_health(move |health| health::amend(health, &for_health, &program));
        let maintenance = Maintenance::new(handle.clone(), shared.clone(), wall_clock);
        let maintenance = thread::spawn("maintenance", || maintenance.run())?;
        let node = Arc::new(Node { handle, shared, call_timeout });
        Ok(Replicated { running: Arc::new(Running { node, maintenance: Some(maintenance) }) })
    }

    fn node(&self) -> &Arc<Node<S>> {
        &self.running.node
    }

    /// Returns the type that `#[replicated]` has generated, which has your methods.
    pub fn client(&self) -> S::Client
    where
        S::Client: From<Caller<S>>,
    {
        self.caller(Submit::Normal).into()
    }

    /// Returns a client whose writes can only enter the log during the term of `leadership`, as
    /// with [`Handle::submit_as_leader`]. Once the leadership has ended, they fail with
    /// [`Error::LeadershipEnded`].
    pub fn client_as_leader(&self, leadership: &Leadership) -> S::Client
    where
        S::Client: From<Caller<S>>,
    {
        self.caller(Submit::AsLeader(leadership.clone())).into()
    }

    fn caller(&self, submit: Submit) -> Caller<S> {
        Caller { replica: self.clone(), key: None, consistency: Consistency::default(), submit }
    }

    /// The library's handle, for members, backups and health. Leave `stamp_entries` and
    /// `amend_health` to us. A clone of this handle does not keep the replica running.
    pub fn handle(&self) -> &Handle<ServiceStore<S>> {
        &self.node().handle
    }

    /// Reads the state with a closure, which may run more than once. Unlike a new method, a closure
    /// does not wait for an upgrade, so it may have to ask for the [`version`](crate::version).
    pub fn read<R: Send + 'static>(
        &self, consistency: Consistency, read: impl Fn(&S) -> R + Send + Sync + 'static,
    ) -> Call<R> {
        self.read_when(consistency, move |state| Some(read(state)))
    }

    /// Like [`read`](Self::read), but runs `find` again after each change, and once a second, until
    /// it returns `Some`. Only the first run has a timeout.
    pub fn read_when<R: Send + 'static>(
        &self, consistency: Consistency, find: impl Fn(&S) -> Option<R> + Send + Sync + 'static,
    ) -> Call<R> {
        let run =
            move |state: &S| find(state).map_or(Poll::Pending, |found| Poll::Ready(Ok(found)));
        self.node().read(consistency, Query { source: Source::Closure, run: Box::new(run) })
    }

    /// Returns the next events of a [`Feed`] in your struct, as [`Handle::follow`] does.
    pub fn follow<E: Clone + Send + 'static>(
        &self, feed: impl Fn(&S) -> &Feed<E> + Send + Sync + 'static, cursor: Cursor,
        max_events: usize, timeout: Duration,
    ) -> Call<Page<E>> {
        let read = move |state: &S, lookup| Ok(feed(state).excerpt(lookup));
        self.follow_with(read, cursor, max_events, timeout)
    }

    /// Returns the cursor just before the event with this number. See [`Handle::cursor_in`].
    ///
    /// # Errors
    /// If this node is not a member yet.
    pub fn cursor_in<E>(&self, feed: &Feed<E>, number: u64) -> Result<Cursor, CallError> {
        Ok(self.handle().cursor_in(feed, number)?)
    }

    /// Not part of the public API. Like [`cursor_in`](Self::cursor_in), for a feed of any kind.
    #[doc(hidden)]
    pub fn cursor_with(
        &self, read: impl Fn(&S) -> Result<Boundary, Error>,
    ) -> Result<Cursor, CallError> {
        let boundary = self.handle().read_stale(|store| store.read_if_enabled(read)?)??;
        Ok(self.handle().cursor_with(boundary)?)
    }

    /// Returns the number of the event that follows a cursor. See [`Handle::number_in`].
    ///
    /// # Errors
    /// If the cursor is not from this feed, or this node has not caught up with the cursor yet.
    pub fn number_in<E: Clone>(
        &self, feed: impl Fn(&S) -> &Feed<E>, cursor: Cursor,
    ) -> Result<u64, CallError> {
        self.number_with(|state, lookup| Ok(feed(state).excerpt(lookup)), cursor)
    }

    /// Not part of the public API. Like [`number_in`](Self::number_in), for a feed of any kind.
    #[doc(hidden)]
    pub fn number_with<E>(
        &self, read: impl Fn(&S, Lookup) -> Result<Excerpt<E>, Error>, cursor: Cursor,
    ) -> Result<u64, CallError> {
        let read =
            |store: &ServiceStore<S>, lookup| store.read_if_enabled(|it| read(it, lookup))?;
        Ok(self.handle().number_with(read, cursor)?)
    }

    /// Like [`cursor_in`](Self::cursor_in), but the cursor is valid for any feed of this group.
    ///
    /// # Errors
    /// If this node is not a member yet.
    pub fn cursor_at(&self, number: u64) -> Result<Cursor, CallError> {
        Ok(self.handle().cursor_at(number)?)
    }

    /// Like [`number_in`](Self::number_in), but only checks the cursor's group.
    ///
    /// # Errors
    /// If the cursor is from before a restore, or this node is not a member yet.
    pub fn number_of(&self, cursor: Cursor) -> Result<u64, CallError> {
        Ok(self.handle().number_of(cursor)?)
    }

    /// Not part of the public API. Like [`follow`](Self::follow), for a feed of any kind.
    #[doc(hidden)]
    pub fn follow_with<E: Send + 'static>(
        &self, read: impl Fn(&S, Lookup) -> Result<Excerpt<E>, Error> + Send + Sync + 'static,
        cursor: Cursor, max_events: usize, timeout: Duration,
    ) -> Call<Page<E>> {
        let read =
            move |store: &ServiceStore<S>, lookup| store.read_if_enabled(|it| read(it, lookup))?;
        let page = self.handle().follow_with(read, cursor, max_events, timeout);
        Call::new(async move { Ok(page.await?) })
    }

    /// Runs an operator's query as a linearizable read, which is what the command `sql` does.
    ///
    /// # Errors
    /// [`CallError::Invalid`] if the query fails or would write, or if the state is not a SQLite
    /// database.
    pub fn query(&self, statement: &str) -> Call<Table> {
        let Some(console) = S::Kind::CONSOLE else { return no_console() };
        let statement = statement.to_string();
        let run = move |state: &S| {
            Poll::Ready((console.query)(state, &statement).map_err(CallError::Invalid))
        };
        let query = Query { source: Source::Console, run: Box::new(run) };
        self.node().read(Consistency::Linearizable, query)
    }

    /// Like [`query`](Self::query), but every node runs the statement, under the rules for a method
    /// with `&mut self`. This is `sql --write`. Never pass it text from your own users.
    ///
    /// The statement first runs here as a test, on the thread that waits for the call, and is
    /// refused if the test fails, or takes over two seconds. The data may still change between the
    /// two runs.
    pub fn execute(&self, statement: &str) -> Call<Table> {
        let Some(console) = S::Kind::CONSOLE else { return no_console() };
        let node = self.node().clone();
        let statement = statement.to_string();
        Call::new(async move {
            let began = system::now();
            // In an idle cluster, the dry run would see an old time.
            node.tick(began).await?;
            let dry_run = node.handle.read(|store| store.dry_run(&console, &statement));
            let result = node.in_time(began, dry_run).await??;
            result?;
            let command = move || Command::new(&Action::Statement(&statement));
            match node.write_in_time(began, command).await? {
                Outcome::Returned(table) => Ok(downcast(table)),
                Outcome::Failed(error) => Err(error),
                _ => unreachable!("a statement has no key, and this is its last attempt"),
            }
        })
    }

    /// Resolves once this node is the leader, has applied all that earlier leaders committed, and
    /// accepts calls of methods. Submit your decisions through
    /// [`client_as_leader`](Self::client_as_leader). There is no timeout, so the call only fails if
    /// the replica stops.
    pub fn wait_for_leadership(&self) -> Call<Leadership> {
        let node = self.node().clone();
        Call::new(async move {
            node.shared.wait_for(|| node.is_enabled().then_some(())).await?;
            Ok(node.handle.wait_for_leadership().await?)
        })
    }

    /// What [`wait_for_leadership`](Self::wait_for_leadership) would return right now, if anything.
    pub fn leadership(&self) -> Option<Leadership> {
        if self.node().is_enabled() { self.handle().leadership() } else { None }
    }

    /// The term of the [`leadership`](Self::leadership).
    pub fn leading_term(&self) -> Option<Term> {
        self.leadership().map(|leadership| leadership.term())
    }

    /// Like [`wait_for_leadership`](Self::wait_for_leadership), but only returns the term.
    pub fn elected(&self) -> Call<Term> {
        let leadership = self.wait_for_leadership();
        Call::new(async move { Ok(leadership.await?.term()) })
    }

    /// The cluster version, as far as this node has applied the log.
    pub fn version(&self) -> u32 {
        self.node().shared.header().version
    }

    /// Why the latest migration failed, or `None` if it did not. The error is among the
    /// [warnings](Handle::health) too.
    pub fn migration_error(&self) -> Option<String> {
        self.node().shared.header().migration_error
    }

    /// Lets the cluster retry a failed migration, and resolves once the cluster has this release's
    /// version. There is no timeout, because a migration needs all members, and may take long.
    ///
    /// # Errors
    /// [`CallError::Invalid`] if the migration fails again.
    pub fn migrate(&self) -> Call<()> {
        let node = self.node().clone();
        Call::new(async move {
            node.handle.read_barrier().await?;
            let before = node.shared.header();
            if before.migration_error.is_some() {
                let reset = Action::Upgrade { after: before.steps, step: Step::Reset };
                node.handle.submit_essential(Command::new(&reset)).await?;
            }
            let look = || {
                let header = node.shared.header();
                let is_done = header.version == S::VERSION && header.enabled.is_some();
                let failure = header.migration_error.map(|error| Err(CallError::Invalid(error)));
                is_done.then_some(Ok(())).or(failure)
            };
            node.shared.wait_for(look).await?
        })
    }

    /// **Sets the cluster time back** to match the nodes' clocks, if it is more than a second ahead
    /// of them. Use this after a quorum of the clocks has been far ahead. Idempotency keys keep
    /// their remaining lifetime, but the times that your state has stored stay in the future.
    pub fn reset_time(&self) -> Call<()> {
        let node = self.node().clone();
        Call::new(async move {
            let began = system::now();
            // The tick brings our state up to the leader's time, and fails if that time is unknown.
            node.tick(began).await?;
            let to = node.shared.clock.lock().without_lead(system::now()).ok_or(Error::Timeout)?;
            if node.shared.header().time.saturating_sub(to.time) > TOLERANCE {
                node.write_in_time(began, move || Command::new(&Action::ResetTime(to))).await?;
            }
            Ok(())
        })
    }

    /// Stops the replica cleanly, as [`Handle::stop`] does.
    ///
    /// # Errors
    /// As for [`Handle::stop`] and [`wait_until_stopped`](Self::wait_until_stopped).
    pub fn stop(&self) -> io::Result<Stopped> {
        let stopped = self.handle().stop()?;
        self.wait_until_stopped().map(|()| stopped)
    }

    /// Blocks for as long as the replica runs.
    ///
    /// # Errors
    /// As for [`Handle::wait_until_stopped`], or if a read has called
    /// [`or_stop`](crate::OrStop::or_stop).
    pub fn wait_until_stopped(&self) -> io::Result<()> {
        self.handle().wait_until_stopped()?;
        self.node().shared.failure.get().map_or(Ok(()), |failure| Err(io::Error::other(&**failure)))
    }
}

impl<S: Service> Node<S> {
    /// Whether methods can be called. In a new or restored cluster, the migrations come first.
    fn is_enabled(&self) -> bool {
        self.shared.summary.lock().header.enabled.is_some()
    }
}

impl<S: Service> Clone for Replicated<S> {
    fn clone(&self) -> Self {
        Replicated { running: self.running.clone() }
    }
}

impl<S: Service> Drop for Running<S> {
    fn drop(&mut self) {
        // If the replica has failed, that has been logged already.
        let _ = self.node.handle.stop();
        if let Some(maintenance) = self.maintenance.take() {
            self.node.shared.wake_by_ref();
            maintenance.join();
        }
    }
}

impl<S: Service> fmt::Debug for Replicated<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("handle", self.handle()).finish()
    }
}

/// What is inside a generated client.
pub struct Caller<S: Service> {
    replica: Replicated<S>,
    /// An idempotency key, and how long it is kept.
    key: Option<(Arc<str>, Duration)>,
    consistency: Consistency,
    submit: Submit,
}

// The generated client documents these methods.
#[allow(missing_docs)]
impl<S: Service> Caller<S> {
    pub fn with_key(&self, key: &str, lifetime: Duration) -> Caller<S> {
        Caller { key: Some((key.into(), lifetime)), ..self.clone() }
    }

    pub fn with_consistency(&self, consistency: Consistency) -> Caller<S> {
        Caller { consistency, ..self.clone() }
    }

    pub fn command<A, R>(&self, method: &'static str, arguments: &A) -> Call<R>
    where
        A: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned + Send + 'static,
    {
        let may_be_compact = self.replica.handle().may_write_compact();
        let write = encode_arguments(method, arguments, may_be_compact).and_then(|encoded| {
            let digest = self.key.as_ref().and_then(|_| digest_exactly(arguments).ok());
            let digest = mix(mix_bytes(method.as_bytes()), digest.unwrap_or_default());
            self.write(method, encoded, digest)
        });
        Call::new(async move {
            match write?.await? {
                Outcome::Returned(reply) => Ok(downcast(reply)),
                Outcome::Remembered(result) => decode(&result, S::UNCHECKED_FIELDS)
                    .map_err(|reason| CallError::Unreadable(reason.to_string())),
                Outcome::Failed(error) => Err(error),
                Outcome::NoRoomForKey => Err(CallError::NotDone(
                    "there is no room for more idempotency keys: see `status` at this node".into(),
                )),
                Outcome::Applied | Outcome::TooEarly => {
                    unreachable!("this is a call's last attempt")
                }
            }
        })
    }

    fn write(
        &self, method: &'static str, arguments: Vec<u8>, digest: u64,
    ) -> Result<impl Future<Output = Result<Outcome, CallError>> + use<S>, CallError> {
        let key = self.key.clone();
        if let Some((text, lifetime)) = &key
            && (!(1..=MAX_KEY_BYTES).contains(&text.len()) || lifetime.is_zero())
        {
            let rule = format!("a key needs 1 to {MAX_KEY_BYTES} bytes, and a lifetime above 0");
            return Err(CallError::Invalid(rule));
        }
        let node = self.replica.node();
        let shared = node.shared.clone();
        if let Some(voter) = shared.lacking.lock().get(method) {
            return Err(CallError::NotDone(format!(
                "`{method}` cannot be called at the moment, because {voter} runs a release without \
                 it, and would become outdated: finish the rollback, or upgrade that node"
            )));
        }
        Ok(node.call_method(method, self.submit.clone(), move || {
            let key = key.as_ref().map(|(text, lifetime)| Key {
                text,
                lifetime: lifetime.as_micros().try_into().unwrap_or(u64::MAX),
                arguments: digest,
                must_be_known: !shared.summary.lock().keys.has_room(),
            });
            Command::new(&Action::Call { method, arguments: &arguments, key })
        }))
    }

    pub fn query<A, R>(&self, method: &'static str, arguments: &A) -> Call<R>
    where
        A: Serialize + DeserializeOwned,
        R: Send + 'static,
    {
        // We encode the arguments although they never leave this node, because a query may run
        // several times, and each run consumes a copy of them.
        let arguments = match encode_arguments(method, arguments, true) {
            Ok(arguments) => arguments,
            Err(error) => return Call::new(async { Err(error) }),
        };
        let run = move |state: &S| match state.query(method, &arguments) {
            Ok(reply) => Poll::Ready(Ok(downcast(reply))),
            Err(NoResult::NotYet) => Poll::Pending,
            Err(error) => Poll::Ready(Err(CallError::Invalid(format!("`{method}`: {error:?}")))),
        };
        let query = Query { source: Source::Method(method), run: Box::new(run) };
        self.replica.node().read(self.consistency, query)
    }
}

impl<S: Service> Clone for Caller<S> {
    fn clone(&self) -> Self {
        Caller {
            replica: self.replica.clone(),
            key: self.key.clone(),
            submit: self.submit.clone(),
            ..*self
        }
    }
}

fn no_console() -> Call<Table> {
    Call::new(async {
        Err(CallError::Invalid("this program's state is not a SQL database".into()))
    })
}

fn encode_arguments<A: Serialize + DeserializeOwned>(
    method: &str, arguments: &A, may_be_compact: bool,
) -> Result<Vec<u8>, CallError> {
    let encode = if may_be_compact { encode_compact } else { encode_command };
    encode(arguments).map_err(|reason| {
        CallError::Invalid(format!("the arguments of `{method}` cannot be stored: {reason}"))
    })
}

fn downcast<R: 'static>(reply: Box<dyn Reply>) -> R {
    let reply: Box<dyn Any> = reply;
    *reply.downcast().expect("a client has the same signatures as its state")
}
