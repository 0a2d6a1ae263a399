//! The program's side: one thread accepts commands, and another keeps an eye on the replicas.

use crate::admin_dir::{AdminDir, has_data};
use crate::protocol::{Action, AdminRequest, AdminResponse, Healths, NOT_RUNNING};
use crate::protocol::{receive, receive_file, send};
#[cfg(feature = "prometheus")]
use crate::{metrics::metrics_of, metrics_port::MetricsPort};
use little_raft_cluster::backup::{self, inspect, list_groups};
use little_raft_cluster::config::Bootstrap;
use little_raft_cluster::error::BootstrapRefusal;
use little_raft_cluster::health::{Health, Phase};
use little_raft_cluster::{Config, Error, Handle, Host, Stopped, Store, StoreResult};
use serde::de::DeserializeOwned;
use serde_json::Value;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs};

/// How often we look for groups that were erased or restored. Prometheus usually asks far less often.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may take to send its request or to read our response. It is arbitrary.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long we pause after `accept` fails. It only keeps us from spinning.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a new group gets for its first election, and how often we look. Both are arbitrary.
const SERVING_TIMEOUT: Duration = Duration::from_secs(30);
const SERVING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After a signal has stopped the replicas, `main` gets this long to return. It is arbitrary.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Takes an operator's commands for a [`Host`], and reports its metrics, until it is dropped. The
/// front page has an example.
pub struct Admin {
    host: Host,
    server: Arc<Server>,
    listener: Option<JoinHandle<()>>,
    watcher: Option<JoinHandle<()>>,
    #[cfg(feature = "prometheus")]
    metrics_ports: Mutex<Vec<MetricsPort>>,
}

struct Server {
    dir: PathBuf,
    address: String,
    admin_dir: AdminDir,
    /// The groups that had a directory when we last looked.
    on_disk: Mutex<BTreeSet<String>>,
    /// A group stays in here until it is erased.
    groups: Mutex<BTreeMap<String, Arc<Replica>>>,
    /// The groups that were started from a backup, and have not served yet.
    restoring: Mutex<BTreeSet<String>>,
    /// When each group last had a backup here.
    last_backups: Mutex<BTreeMap<String, SystemTime>>,
    handler: Mutex<Option<Handler>>,
    bootstrap_check: Mutex<Option<BootstrapCheck>>,
    /// Held while a signal stops the replicas, so that `main` does not return before they have saved.
    stopping: Mutex<()>,
    /// Set by a signal. A replica that finishes starting afterwards is stopped at once.
    must_stop: AtomicBool,
    is_closing: AtomicBool,
}

/// Returns a handle, unless the replica is gone. That handle does not keep the replica running, so the
/// program can stop a replica by dropping its own handles, even in the middle of a command.
type Replica = dyn Fn() -> Option<Box<dyn DynHandle>> + Send + Sync;
type Handler = Arc<dyn Fn(Value) -> StoreResult<String> + Send + Sync>;
type BootstrapCheck = Arc<dyn Fn(&str, Option<&Path>) -> StoreResult<()> + Send + Sync>;

/// A [`Handle`] with the type of its store erased.
trait DynHandle: Send + Sync {
    fn health(&self) -> Health;

    fn act(&self, action: Action) -> AdminResponse;

    fn write_backup_to(&self, file: fs::File) -> io::Result<()>;

    fn stop(&self) -> io::Result<Stopped>;
}

impl Admin {
    /// Creates the directory `admin` in the host's data directory, and listens at a socket there.
    ///
    /// # Errors
    /// If the directory, the socket or a thread cannot be created, or the host has an `Admin`
    /// already.
    pub fn open(host: Host) -> io::Result<Admin> {
        let (admin_dir, listener) = listen(&host).map_err(|error| {
            let dir = host.dir().display();
            io::Error::new(error.kind(), format!("cannot take commands in {dir}/admin: {error}"))
        })?;
        let server = Arc::new(Server {
            dir: host.dir().into(),
            address: host.address().into(),
            admin_dir,
            on_disk: Mutex::default(),
            groups: Mutex::default(),
            restoring: Mutex::default(),
            last_backups: Mutex::default(),
            handler: Mutex::default(),
            bootstrap_check: Mutex::default(),
            stopping: Mutex::default(),
            must_stop: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
        });
        server.look_at_disk();
        let mut admin = Admin {
            host,
            server: server.clone(),
            listener: None,
            watcher: None,
            #[cfg(feature = "prometheus")]
            metrics_ports: Mutex::default(),
        };
        let for_listener = server.clone();
        admin.listener = Some(spawn("raft admin", move || for_listener.accept(&listener))?);
        admin.watcher = Some(spawn("raft watcher", move || server.watch())?);
        Ok(admin)
    }

    /// From now on, SIGTERM and Ctrl-C [stop](Handle::stop) all replicas cleanly, so that they save
    /// their states. Without a clean stop, the next build applies their latest commands again.
    ///
    /// If `main` does not return within a second after that, we end the process. The exit code is then
    /// 1 if a replica has failed or could not save its state in time, and otherwise 0.
    ///
    /// # Errors
    /// If the handler cannot be installed, or no thread can be started.
    pub fn stop_on_signal(&self) -> io::Result<()> {
        let mut signals = Signals::new([SIGTERM, SIGINT])?;
        let server = Arc::downgrade(&self.server);
        let stop = move || {
            signals.forever().next();
            let stop_replicas = || server.upgrade().is_none_or(|server| server.stop_replicas());
            let mut have_stopped = stop_replicas();
            thread::sleep(EXIT_DELAY);
            // We stop the replicas again, because one that was starting at the first attempt may
            // still be saving its state.
            have_stopped &= stop_replicas();
            // `process::exit` flushes standard output, which may be a full pipe.
            backup::scratch::delete_all(|| signal_hook::low_level::exit((!have_stopped).into()));
        };
        spawn("raft signals", stop).map(drop)
    }

    /// Returns the [metrics](crate#metrics) in Prometheus' text format, for a web server of your own.
    /// You can append your own metrics to that text. The call never waits for a disk or a store.
    /// It needs the feature `prometheus`.
    #[cfg(feature = "prometheus")]
    pub fn metrics(&self) -> String {
        metrics_of(&self.server.healths())
    }

    /// Serves the [metrics](crate#metrics) to Prometheus over HTTP, at an address such as
    /// `"0.0.0.0:9000"`, until this `Admin` is dropped. The port keeps 16 connections at most, and
    /// closes those that are idle for 10 s. This needs the feature `prometheus`.
    ///
    /// # Errors
    /// If we cannot listen at that address, or start a thread.
    #[cfg(feature = "prometheus")]
    pub fn serve_metrics(&self, address: &str) -> io::Result<()> {
        let server = self.server.clone();
        let render = Arc::new(move || metrics_of(&server.healths()));
        let port = MetricsPort::open(address, render).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot serve metrics at {address}: {error}"))
        })?;
        lock(&self.metrics_ports).push(port);
        Ok(())
    }

    /// The host that this `Admin` was opened with.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// From now on, `handle` answers the requests that are sent with [`ask`](crate::ask). Each
    /// request runs on a thread of its own, and may take as long as it needs.
    pub fn on_request<R: DeserializeOwned>(
        &self, handle: impl Fn(R) -> StoreResult<String> + Send + Sync + 'static,
    ) {
        let handler = move |request| handle(serde_json::from_value(request)?);
        *lock(&self.server.handler) = Some(Arc::new(handler));
    }

    /// Makes the command `bootstrap` call `check` first, and give up if `check` fails. `check` gets
    /// the name of the group and, when bootstrapping from a backup, the path of a copy of that
    /// backup.
    pub fn before_bootstrap(
        &self, check: impl Fn(&str, Option<&Path>) -> StoreResult<()> + Send + Sync + 'static,
    ) {
        *lock(&self.server.bootstrap_check) = Some(Arc::new(check));
    }

    /// Like [`Host::start`], but the replica also takes commands and reports metrics. If the
    /// operator has run `restore`, we load that backup into `store` and
    /// [bootstrap](Config::restoring) the group from it. The backup is deleted once the group
    /// serves.
    ///
    /// The `Admin` does not keep the replica running. Until you erase it, a group that is not running
    /// makes `wait` fail, and so do the commands that would change all groups.
    ///
    /// # Errors
    /// As for [`Host::start`] and [`backup::restore`]. This method also fails if it would bootstrap
    /// this group without a backup while another group waits to be restored, because the operator
    /// has then most likely mistyped this group's name, or forgotten to restore it.
    pub fn start<S: Store>(
        &self, group: &str, mut config: Config, mut store: S,
    ) -> io::Result<Handle<S>> {
        let backup = self.server.admin_dir.backup(group);
        let is_restoring = backup.try_exists()?;
        if is_restoring {
            match backup::restore(&backup, &mut store) {
                Ok(()) => config = config.restoring_from(&backup::verify(&backup)?),
                // We may have been stopped just after the bootstrap.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    inspect(self.host.dir(), group).ok().flatten().ok_or(error)?;
                }
                Err(error) => {
                    let text = format!(
                        "cannot restore {}: {error}. Start the release that wrote the backup, or \
                         delete the file",
                        backup.display()
                    );
                    return Err(io::Error::new(error.kind(), text));
                }
            }
        } else if config.bootstrap != Bootstrap::Never {
            self.server.check_not_forgotten(group)?;
        }
        if !has_data(self.host.dir(), group)? {
            self.server.forget_backup(group);
        }
        let replica = self.host.start(group, config, store)?;
        if let Some(taken_at) = self.server.admin_dir.last_backup(group) {
            lock(&self.server.last_backups).insert(group.into(), taken_at);
        }
        let weak = replica.downgrade();
        let get = move || Some(Box::new(weak.get()?) as Box<dyn DynHandle>);
        lock(&self.server.groups).insert(group.into(), Arc::new(get));
        if self.server.must_stop.load(SeqCst) {
            self.server.stop_replicas();
        }
        self.server.look_at_disk();
        if is_restoring {
            lock(&self.server.restoring).insert(group.into());
        }
        Ok(replica)
    }
}

fn listen(host: &Host) -> io::Result<(AdminDir, UnixListener)> {
    let admin_dir = AdminDir::create(host.dir())?;
    if admin_dir.has_listener() {
        return Err(ErrorKind::AddrInUse.into());
    }
    // The host has locked its directory, so any socket here is left over from an earlier run.
    let _ = fs::remove_file(admin_dir.socket());
    admin_dir.clear_scratch();
    let listener = UnixListener::bind(admin_dir.socket())?;
    Ok((admin_dir, listener))
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.into()).spawn(run)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Admin {
    fn drop(&mut self) {
        drop(lock(&self.server.stopping));
        self.server.is_closing.store(true, SeqCst);
        // The only way to wake a thread from `accept` is to connect to it.
        let socket = self.server.admin_dir.socket();
        if let (Ok(_), Some(listener)) = (UnixStream::connect(&socket), self.listener.take()) {
            let _ = listener.join();
        }
        let _ = fs::remove_file(socket);
        if let Some(watcher) = self.watcher.take() {
            watcher.thread().unpark();
            let _ = watcher.join();
        }
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").field("host", &self.host).finish_non_exhaustive()
    }
}

impl Server {
    /// Stops all replicas at once, so that they share one deadline. Returns false if any has failed.
    fn stop_replicas(&self) -> bool {
        let _stopping = lock(&self.stopping);
        self.must_stop.store(true, SeqCst);
        let replicas = Vec::from_iter(lock(&self.groups).values().filter_map(|get| get()));
        thread::scope(|scope| {
            for replica in &replicas {
                // Without a thread, the replica is stopped below.
                let _ = thread::Builder::new().spawn_scoped(scope, || replica.stop());
            }
        });
        let failures = replicas.iter().filter(|replica| replica.stop().is_err());
        failures.count() == 0
    }

    fn accept(self: &Arc<Self>, listener: &UnixListener) {
        while !self.is_closing.load(SeqCst) {
            let server = self.clone();
            let started = listener.accept().and_then(|(stream, _)| {
                // If this fails, the client has gone away, or is not one of ours.
                spawn("raft command", move || _ = server.serve(&stream))
            });
            if let Err(error) = started {
                log::warn!("cannot take an operator's command at the moment: {error}");
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
        let response = match receive(&mut BufReader::new(stream)) {
            Ok(AdminRequest::Health) => {
                self.look_at_disk();
                AdminResponse::Health(self.healths())
            }
            Ok(AdminRequest::Act { group, action }) => self.act(&group, action),
            Ok(AdminRequest::Backup { group }) => self
                .back_up(&group, stream)
                .unwrap_or_else(|error| AdminResponse::Failed(error.to_string())),
            Ok(AdminRequest::BootstrapFrom { group, name }) => {
                self.bootstrap_from(&group, &name, stream).unwrap_or_else(|error| {
                    AdminResponse::Failed(format!("{error} (nothing was done)"))
                })
            }
            Ok(AdminRequest::Custom(request)) => self.answer(request),
            Err(error) if error.kind() == ErrorKind::FileTooLarge => {
                AdminResponse::Failed(error.to_string())
            }
            Err(error) => AdminResponse::Failed(format!(
                "the program cannot read this command ({error}): use the release that is running"
            )),
        };
        send(stream, &response)
    }

    /// The client opens the file, because a path may lead somewhere else for us. The backup only counts
    /// once the client has it where the operator wants it.
    fn back_up(&self, group: &str, stream: &UnixStream) -> io::Result<AdminResponse> {
        let taken_at = SystemTime::now();
        send(stream, &AdminResponse::Ready)?;
        let file = receive_file(stream)?;
        self.replica_of(group)?.write_backup_to(file)?;
        send(stream, &AdminResponse::Done)?;
        stream.set_read_timeout(None)?;
        receive::<AdminResponse>(&mut BufReader::new(stream))?;
        self.record_backup(group, taken_at);
        Ok(AdminResponse::Done)
    }

    /// Bootstraps a group from the client's backup. We copy the file first, because it may be a
    /// pipe, and we have to read it several times.
    fn bootstrap_from(
        &self, group: &str, name: &str, stream: &UnixStream,
    ) -> StoreResult<AdminResponse> {
        // A replica that is already a member would refuse to bootstrap anyway. We check first,
        // because copying the backup could fill its disk.
        if !self.replica_of(group)?.health().members.is_empty() {
            return Err(Error::CannotBootstrap(BootstrapRefusal::AlreadyMember).into());
        }
        send(stream, &AdminResponse::Ready)?;
        let file = receive_file(stream)?;
        let scratch = self.admin_dir.scratch()?;
        let copy = scratch.path().join("backup");
        backup::copy(file, &copy).map_err(|error| format!("cannot copy {name}: {error}"))?;
        Ok(match self.act(group, Action::Bootstrap(Some(copy.clone()))) {
            AdminResponse::Failed(reason) => {
                AdminResponse::Failed(reason.replace(&*copy.to_string_lossy(), name))
            }
            response => response,
        })
    }

    fn replica_of(&self, group: &str) -> io::Result<Box<dyn DynHandle>> {
        let replica = lock(&self.groups).get(group).and_then(|get| get());
        replica.ok_or_else(|| io::Error::other(format!("the group {group} is not running here")))
    }

    fn record_backup(&self, group: &str, taken_at: SystemTime) {
        lock(&self.last_backups).insert(group.into(), taken_at);
        if let Err(error) = self.admin_dir.record_backup(group, taken_at) {
            log::warn!("will forget the time of this backup at a restart: {error}");
        }
    }

    fn answer(&self, request: Value) -> AdminResponse {
        let Some(handler) = lock(&self.handler).clone() else {
            return AdminResponse::Failed(
                "the program has no such command, or is still starting".into(),
            );
        };
        handler(request)
            .map_or_else(|error| AdminResponse::Failed(error.to_string()), AdminResponse::Answer)
    }

    fn act(&self, group: &str, action: Action) -> AdminResponse {
        let replica = match self.replica_of(group) {
            Ok(replica) => replica,
            Err(error) => return AdminResponse::Failed(error.to_string()),
        };
        if let Action::Bootstrap(backup) = &action
            && let Err(error) = self.check_bootstrap(group, backup.as_deref())
        {
            return AdminResponse::Failed(error.to_string());
        }
        replica.act(action)
    }

    fn check_bootstrap(&self, group: &str, backup: Option<&Path>) -> StoreResult<()> {
        // The replica itself refuses to bootstrap in these two cases, and has the better
        // explanation.
        if has_data(&self.dir, group)? || lock(&self.restoring).contains(group) {
            return Ok(());
        }
        if backup.is_none() {
            self.check_not_forgotten(group)?;
        }
        let check = lock(&self.bootstrap_check).clone();
        check.map_or(Ok(()), |check| check(group, backup))
    }

    /// Finds out which groups have a directory, and forgets those that have been erased.
    fn look_at_disk(&self) {
        // Copy `groups` before listing the directories. Otherwise, a group that started in between
        // would be missing from the list, and would look erased.
        let groups = lock(&self.groups).clone();
        let Ok(names) = list_groups(&self.dir) else { return };
        for (name, replica) in groups.iter().filter(|(name, _)| !names.contains(name)) {
            let has_stopped = replica().is_none_or(|it| it.health().phase == Phase::Stopped);
            let is_same = |key: &String, it: &mut Arc<_>| key == name && Arc::ptr_eq(it, replica);
            if has_stopped && lock(&self.groups).extract_if(.., is_same).count() > 0 {
                self.forget_backup(name);
            }
        }
        *lock(&self.on_disk) = BTreeSet::from_iter(names);
    }

    fn forget_backup(&self, group: &str) {
        lock(&self.last_backups).remove(group);
        self.admin_dir.forget_backup(group);
    }

    /// This only reads what is in memory. It includes the groups that have data here, but no
    /// replica. Otherwise, `wait` could let the next host go down while one of them is still loading.
    fn healths(&self) -> Healths {
        let not_running = |phase| {
            let mut health = Health::default();
            health.address.clone_from(&self.address);
            health.phase = phase;
            health.reason = NOT_RUNNING.into();
            health
        };
        let names = lock(&self.on_disk).clone().into_iter();
        let mut healths = Healths::from_iter(names.map(|name| (name, not_running(Phase::Loading))));
        let groups = lock(&self.groups).clone();
        for (name, replica) in groups {
            let health = replica().map(|replica| replica.health());
            healths.insert(name, health.unwrap_or_else(|| not_running(Phase::Stopped)));
        }
        for (name, taken_at) in &*lock(&self.last_backups) {
            let Some(health) = healths.get_mut(name) else { continue };
            let age = taken_at.elapsed().unwrap_or_default().as_secs();
            health.gauges.insert("little_raft_backup_age_seconds".into(), age);
            health.details.push(format!("its last backup is {age} s old"));
        }
        healths
    }

    fn watch(&self) {
        while !self.is_closing.load(SeqCst) {
            self.look_at_disk();
            self.finish_restores();
            thread::park_timeout(WATCH_INTERVAL);
        }
    }

    /// If we kept a backup, it would be restored once more after the replica was erased.
    fn finish_restores(&self) {
        if lock(&self.restoring).is_empty() {
            return;
        }
        let healths = self.healths();
        let is_serving = |it: &String| healths.get(it).is_some_and(|it| it.phase == Phase::Serving);
        for group in lock(&self.restoring).extract_if(.., is_serving) {
            let backup = self.admin_dir.backup(&group);
            if let Err(error) = fs::remove_file(&backup).and_then(|()| self.admin_dir.sync()) {
                log::warn!("cannot delete {}, which has been restored: {error}", backup.display());
            }
        }
    }

    /// Fails if this group has no data, while a backup of another group is waiting.
    fn check_not_forgotten(&self, group: &str) -> io::Result<()> {
        self.finish_restores();
        let Some(other) = self.admin_dir.groups_with_backups()?.pop() else { return Ok(()) };
        if !has_data(&self.dir, group)? {
            let text = format!(
                "{} is waiting to be restored, but {group} has no backup, and would start empty: \
                 restore {group} too, and delete that file if its name is a mistake",
                self.admin_dir.backup(&other).display()
            );
            return Err(io::Error::other(text));
        }
        Ok(())
    }
}

/// Waits until a new group serves. A large backup takes long to reach the other members, so we
/// only give up once nobody has worked on a snapshot for a while.
fn finish_bootstrap(replica: &dyn DynHandle, result: Result<(), Error>) -> AdminResponse {
    if let Err(error) = result {
        let outcome = if error.is_definite() { "nothing was done" } else { "see `status`" };
        return AdminResponse::Failed(format!("{error} ({outcome})"));
    }
    let mut active_at = Instant::now();
    loop {
        let Health { phase, reason, progress, members, commit, gauges, .. } = replica.health();
        if phase == Phase::Serving {
            return AdminResponse::Done;
        }
        let has_progress =
            !progress.is_empty() || members.iter().any(|member| member.progress.is_some());
        if has_progress || gauges.get("little_raft_is_migrating") == Some(&1) {
            active_at = Instant::now();
        }
        let needs_operator = phase == Phase::Stopped || (phase == Phase::Waiting && commit > 0);
        if needs_operator || active_at.elapsed() > SERVING_TIMEOUT {
            return AdminResponse::Failed(format!(
                "the group exists now, but is not serving: {reason}"
            ));
        }
        thread::sleep(SERVING_POLL_INTERVAL);
    }
}

impl<S: Store> DynHandle for Handle<S> {
    fn health(&self) -> Health {
        Handle::health(self)
    }

    fn write_backup_to(&self, file: fs::File) -> io::Result<()> {
        Handle::write_backup_to(self, file)
    }

    fn stop(&self) -> io::Result<Stopped> {
        Handle::stop(self)
    }

    fn act(&self, action: Action) -> AdminResponse {
        let call = match action {
            Action::AddVoter(address) => self.add_voter(&address),
            Action::AddLearner(address) => self.add_learner(&address),
            Action::Demote(address) => self.demote_voter(&address),
            Action::Remove(address) => self.remove_member(&address),
            Action::MakeLeader(address) => self.transfer_leadership(&address),
            Action::Probe => self.probe_voters(),
            Action::Check => self.check_consistency(),
            Action::ReplaceData => self.replace_data(),
            Action::KeepGroup => self.keep_group(),
            Action::Bootstrap(None) => return finish_bootstrap(self, self.bootstrap()),
            Action::Bootstrap(Some(file)) => {
                return finish_bootstrap(self, self.bootstrap_from(file));
            }
        };
        match call.wait() {
            Ok(()) => AdminResponse::Done,
            Err(error @ Error::OutcomeUnknown) => AdminResponse::Unfinished(error.to_string()),
            Err(error) => AdminResponse::Failed(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft_cluster::{Error, State};

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Nothing;

    impl State for Nothing {
        type Command = ();
        type Outcome = ();
        fn apply(&mut self, (): ()) {}
    }

    #[test]
    fn a_replica_whose_start_ends_after_the_signal_serves_no_call() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let admin = Admin::open(Host::open(&dir, "test", "127.0.0.1:0")?)?;
        assert!(admin.server.stop_replicas());
        let config = Config::new([admin.host().address()]).bootstrapping();
        assert_eq!(admin.start("main", config, Nothing)?.submit(()).wait(), Err(Error::Stopped));
        Ok(())
    }
}
