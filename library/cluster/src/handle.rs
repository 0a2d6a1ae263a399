//! What your threads and tasks call. Each call is queued, and the replica's thread does the rest.

pub(crate) mod follow;

use crate::api::address::Address;
use crate::api::bookmark::Bookmark;
use crate::api::command::Encode;
use crate::api::error::{AddressError, Error, to_io};
use crate::api::health::{Health, Note, SnapshotTask};
use crate::api::leadership::Leadership;
use crate::api::pending::Pending;
use crate::api::snapshot_writer::{Encoder, SnapshotWriter};
use crate::api::statistics::CallKind;
use crate::api::store::Store;
use crate::backup::file::{encode_in_memory, write_from};
use crate::backup::target::BackupTarget;
use crate::calls::Calls;
use crate::calls::writes::Priority;
use crate::monitor::notes::MAX_NOTE_BYTES;
use crate::protocol::message::Change;
use crate::protocol::packet::MAX_COMMAND_BYTES;
use crate::replica::bootstrap;
use crate::replica::shared::Shared;
use crate::replica::state_lock::Ticket;
use crate::replica::subscription::Subscription;
use crate::util::rollout::find_laggard;
use crate::util::subjects::{BACKUPS, LEADER};
use bytes::Bytes;
use little_raft::{Index, ReplicaID, Status};
use little_raft_codec::CodecError;
use little_raft_system as system;
use little_raft_system::files::{File, RealFile};
use little_raft_system::simulator::simulator;
use little_raft_system::thread::block_on;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// A running replica. Clones are cheap, and any number of threads and tasks may call them at once.
/// Dropping the last clone [stops](Self::stop) the replica, and drops its store. A call that is in
/// progress or a [`Subscription`] does not keep the replica running.
///
/// All calls work at any member, whether it leads or not. A method that returns a [`Pending`] or a
/// [`PendingRead`] returns right away, and you can `.wait()` for that value or `.await` it. A call
/// waits out an election if it has to, but gives up after
/// [`Config::call_timeout`](crate::Config::call_timeout), no matter what the replica is busy with.
///
/// These methods block, so an async task should leave them to a thread:
/// [`read_stale`](Self::read_stale), [`stop`](Self::stop),
/// [`wait_until_stopped`](Self::wait_until_stopped), [`bootstrap`](Self::bootstrap),
/// [`bootstrap_from`](Self::bootstrap_from) and [`write_backup`](Self::write_backup). So does dropping
/// the last clone. If you drop it in a read's closure or in a waker, the stop has to wait for that very
/// code until [`Config::stop_timeout`](field@crate::Config::stop_timeout), and cannot save the state. So keep
/// a clone in `main`.
///
/// ```
/// use little_raft_cluster::{Config, Host};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Sum { value: i64 }
/// # impl little_raft_cluster::State for Sum {
/// #     type Command = i64;
/// #     type Outcome = i64;
/// #     fn apply(&mut self, amount: i64) -> i64 { self.value = self.value.saturating_add(amount); self.value }
/// # }
/// # let dir = tempfile::tempdir()?;
///
/// let host = Host::open(&dir, "example", "127.0.0.1:0")?;
/// // `Sum` is the `State` from the front page.
/// let replica = host.start("main", Config::new([host.address()]), Sum::default())?;
/// // This creates the group. A server leaves it to its operator, who does it only once.
/// replica.bootstrap()?;
/// assert_eq!(replica.submit(42).wait()?, 42);
/// assert_eq!(replica.read(|sum| sum.value).wait()?, 42);
/// replica.stop()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Handle<S: Store> {
    shared: Arc<Shared>,
    /// `None` if this handle comes from a [`WeakHandle`].
    owner: Option<Arc<StopOnDrop>>,
    store: PhantomData<fn() -> S>,
}

/// Not part of the public API. It lets `little_raft_admin` use a replica that the program owns.
pub struct WeakHandle<S: Store> {
    shared: Weak<Shared>,
    store: PhantomData<fn() -> S>,
}

/// What all clones of a handle own together.
struct StopOnDrop(Arc<Shared>);

/// The result of [`Handle::stop`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stopped {
    /// Whether the next start begins with the state that the replica had. If not, that start
    /// applies the latest commands again, so restart with the same build. A replica deliberately
    /// saves nothing if it has diverged, is in a dispute, is still verifying its state, or has not
    /// caught up. The log says which.
    pub has_saved: bool,
}

/// A linearizable read that is in progress. Either [`wait`](Self::wait) for its result, or `.await`
/// it on any runtime.
#[must_use = "the closure only runs when you wait for the read"]
pub struct PendingRead<S: Store, F> {
    shared: Arc<Shared>,
    store: PhantomData<fn() -> S>,
    /// This resolves when the local state is recent enough, and is `None` from then on.
    permission: Option<Pending<()>>,
    /// It counts from the first poll, so that a read does not fail just because it was put aside.
    deadline: Option<Instant>,
    ticket: Ticket,
    /// The user's closure, until it has run.
    read: Option<F>,
}

/// # Everyday calls
///
/// Most programs need nothing else.
impl<S: Store> Handle<S> {
    /// Submits a command. The call resolves with the outcome once the command is committed, and
    /// this replica has applied it.
    ///
    /// The command is applied at most once, even if the leader changes or a connection breaks. The
    /// commands that succeed at one replica are applied in the order in which you submitted them.
    ///
    /// # Errors
    /// After [`Error::OutcomeUnknown`], submitting the command again may apply it twice. After any
    /// other error, the command is never applied. [`Error::advice`] says whether a retry can help.
    ///
    /// If this replica is replaced as the leader, the command goes to its successor. For a decision that
    /// only a leader may make, use [`submit_as_leader`](Self::submit_as_leader).
    pub fn submit(&self, command: S::Command) -> Pending<S::Outcome> {
        self.shared.submit(self.encode(command), Priority::Normal, None).with_outcome()
    }

    /// Performs a linearizable read (thesis §6.4): `read` sees every command that was applied
    /// anywhere before this call.
    ///
    /// `read` runs on the thread or in the task that waits for the result. Keep it short, because
    /// the replica cannot apply anything meanwhile.
    ///
    /// # Errors
    /// A read is always safe to repeat.
    pub fn read<R, F: FnOnce(&S) -> R>(&self, read: F) -> PendingRead<S, F> {
        PendingRead::new(self, Some(self.read_barrier()), read)
    }

    /// Reads the local state without asking another replica, so this also works without a quorum,
    /// and after the replica has stopped. The state may lag behind the group's, but it is never
    /// older than what this replica has shown before, not even after a restart. This method blocks
    /// while a command is being applied, so in an async task, pass this replica's own
    /// [`bookmark`](Self::bookmark) to [`read_at`](Self::read_at) instead.
    ///
    /// # Errors
    /// [`Error::NotCurrent`] while a snapshot is being restored, and after a start until the
    /// replica has caught up, which may take a leader; [`Error::NotMember`], [`Error::Fenced`],
    /// [`Error::Outdated`], [`Error::Stopped`] if the replica stopped in the middle of applying,
    /// and [`Error::Timeout`] if `apply` hangs.
    pub fn read_stale<R>(&self, read: impl FnOnce(&S) -> R) -> Result<R, Error> {
        let state = self.shared.state.read(self.shared.config.deadline())?;
        Ok(read(state.downcast()))
    }

    /// Reads the local state once it has reached `bookmark`, without asking another replica. If a
    /// client remembers the [`bookmark`](Self::bookmark) after each of its calls, it always sees
    /// its own writes and never an older state, whichever replica it turns to.
    ///
    /// # Errors
    /// As for [`read`](Self::read), or [`Error::ForeignBookmark`].
    pub fn read_at<R, F: FnOnce(&S) -> R>(&self, bookmark: Bookmark, read: F) -> PendingRead<S, F> {
        PendingRead::new(self, Some(self.shared.barrier_at(bookmark)), read)
    }

    /// A position in the log that covers all that this replica has returned so far, from writes and
    /// from reads.
    pub fn bookmark(&self) -> Bookmark {
        let index = self.applied_index();
        Bookmark { group: self.group_id().unwrap_or_default(), index }
    }

    /// Resolves once every member has said that its [`Config::release`](crate::Config::release) is at
    /// least `release`. Call this before you first submit a command that earlier releases lack.
    ///
    /// Only what a member says after this call counts, which takes up to an election timeout. So a
    /// member that is down, or has been rolled back, never passes for upgraded.
    ///
    /// # Errors
    /// [`Error::NotUpgraded`] after [`Config::call_timeout`](crate::Config::call_timeout).
    pub fn wait_for_release(&self, release: u32) -> Pending<()> {
        self.shared.call(|calls, deadline| {
            self.shared.lifecycle().admit_change()?;
            calls.releases.begin(release, system::now(), deadline)
        })
    }

    fn encode(&self, command: S::Command) -> Result<Bytes, CodecError> {
        if self.may_write_compact() { command.encode_compact() } else { command.encode() }
    }

    /// Subscribes to the changes of the leader and of the local state.
    pub fn subscribe(&self) -> Subscription {
        Subscription::new(self.shared.status.watcher(true))
    }

    /// Stops the replica cleanly, for all clones of this handle, and blocks until the replica has released
    /// its network and its storage.
    ///
    /// New calls fail with [`Error::Stopped`], so repeat them at another replica. The open writes and
    /// reads get a quarter of [`Config::stop_timeout`](field@crate::Config::stop_timeout) to finish,
    /// and a leader hands over to a voter that is up to date. So in a healthy group, no outcome stays
    /// unknown, and nobody waits for an election timeout.
    ///
    /// The replica then saves its state, in a snapshot or by making its store durable. The next
    /// start has no commands to apply again, so a new build cannot change what they did. Call
    /// this when your process gets SIGTERM, or let `little_raft_admin` do that for you.
    ///
    /// # Errors
    /// As for [`wait_until_stopped`](Self::wait_until_stopped), or [`io::ErrorKind::TimedOut`] if
    /// the disk or your store's code has not returned within
    /// [`Config::stop_timeout`](field@crate::Config::stop_timeout). The replica then keeps its
    /// directory until the disk or the store returns, so end the process. Nothing is lost either
    /// way.
    pub fn stop(&self) -> io::Result<Stopped> {
        self.shared.stop().map(|has_saved| Stopped { has_saved })
    }

    /// Blocks for as long as the replica runs. Make this the last line of your `main`, so that the
    /// process does not live on after its replica has failed. In a task, wait for a
    /// [subscription](Self::subscribe) to end instead.
    ///
    /// # Errors
    /// If the replica stopped by itself, because its disk or its store failed or panicked, or if it
    /// was stopped and could not save its state in time. The same error was logged when it happened.
    /// If it is [fenced](crate::error::FenceReason), the error
    /// contains an [`Error::Fenced`], which `downcast` returns.
    pub fn wait_until_stopped(&self) -> io::Result<()> {
        self.shared.wait_until_stopped()
    }
}

/// # Work at the leader
///
/// See [`Leadership`] for an example.
impl<S: Store> Handle<S> {
    /// Resolves once this replica leads, and has applied all that earlier leaders committed. There is
    /// no timeout.
    ///
    /// # Errors
    /// [`Error::Stopped`] or [`Error::Fenced`].
    pub fn wait_for_leadership(&self) -> Pending<Leadership> {
        self.shared.calls.lock().leaderships.wait()
    }

    /// What [`wait_for_leadership`](Self::wait_for_leadership) would return right now, if anything.
    pub fn leadership(&self) -> Option<Leadership> {
        self.shared.calls.lock().leaderships.current()
    }

    /// Like [`submit`](Self::submit), but the command enters the log in the term of `leadership` or
    /// never. So it is never applied after any command of a later leader.
    ///
    /// # Errors
    /// As for `submit`, or [`Error::LeadershipEnded`]. If a leader that is cut off has appended the
    /// command, its successor may have it. The outcome is then unknown, unless the leader is back within
    /// the timeout.
    pub fn submit_as_leader(
        &self, leadership: &Leadership, command: S::Command,
    ) -> Pending<S::Outcome> {
        self.shared.submit(self.encode(command), Priority::Normal, Some(leadership)).with_outcome()
    }

    /// The address of the leader, if this replica is hearing from one.
    pub fn leader(&self) -> Option<String> {
        self.shared.status.read(|status| status.leader(system::now()))
    }

    /// The ID of the [`leader`](Self::leader).
    pub fn leader_id(&self) -> Option<ReplicaID> {
        self.status()?.leader
    }
}

/// # For operators
///
/// The package `little_raft_admin` offers these as commands, so you only need them to operate a group
/// from your own code.
impl<S: Store> Handle<S> {
    /// Tells an operator how this replica and its group are doing. This method only reads what is in
    /// memory, so it also answers while the disk or the store hangs, and after the replica has stopped.
    pub fn health(&self) -> Health {
        let mut health = self.shared.health();
        let hook = self.shared.health_hook.lock().clone();
        if let Some(amend) = hook {
            amend(&mut health);
        }
        health
    }

    /// The address of this replica's host.
    pub fn address(&self) -> &str {
        self.shared.mailbox.address.as_str()
    }

    /// The address of each voter and learner in the latest [`Status`]. It is empty until this
    /// replica has received the log. While a member is being replaced, two IDs can have the same
    /// address.
    pub fn members(&self) -> BTreeMap<ReplicaID, String> {
        self.shared.members()
    }

    /// Creates the group, with the [seeds](crate::Config::seeds) as its voters and this replica's
    /// initial state. Call this at one of the seeds. The other seeds must be running without data,
    /// and either [consent](crate::Config::consenting) or have the same plan to bootstrap.
    ///
    /// This blocks until the group exists, which is just before its first election. We listen for
    /// an earlier group for an election timeout, and then wait for the other seeds for up to
    /// [`Config::call_timeout`](crate::Config::call_timeout). Storing the initial state takes as
    /// long as it needs.
    ///
    /// # Errors
    /// [`Error::CannotBootstrap`], or [`Error::NotMember`] with what stands in the way. After
    /// [`Error::OutcomeUnknown`], the group may exist. After any other error, the replica and its store
    /// are as they were, and this call never creates a group, though
    /// [`Config::bootstrapping`](crate::Config::bootstrapping) still may.
    pub fn bootstrap(&self) -> Result<(), Error> {
        bootstrap::call(&self.shared, None)
    }

    /// Like [`bootstrap`](Self::bootstrap), but the group starts with the data of a backup, which
    /// only this replica needs. As with [`Config::restoring`](crate::Config::restoring), keep the
    /// earlier group's members off.
    ///
    /// We verify the file first, and only [load](Store::restore_backup) it once all seeds have
    /// agreed. If the store then fails, we [restore](Store::restore) its previous data. If a crash
    /// prevents that, the replica counts as [lost](crate::error::NotMemberReason::Lost): it still
    /// takes part in a restore, but not in a plain bootstrap.
    ///
    /// # Errors
    /// As for [`bootstrap`](Self::bootstrap).
    pub fn bootstrap_from(&self, backup: impl AsRef<Path>) -> Result<(), Error> {
        bootstrap::call(&self.shared, Some(backup.as_ref()))
    }

    /// Makes the replica at `address` a voter. Start that replica first, because we ask it for its
    /// identity. The replica joins as a learner, and gets its vote only once it is
    /// [ready](crate::health::MemberHealth::is_ready) (thesis §4.2.1). If that takes longer than
    /// this call, the group finishes the [promotion](crate::health::MemberHealth::promotion) by
    /// itself, whoever leads or restarts. [`add_learner`](Self::add_learner) and
    /// [`remove_member`](Self::remove_member) cancel the promotion.
    ///
    /// The new voter then replaces the member that had the same address, and the member whose
    /// directory it has. So this is also how you repair a lost disk, and how you move a member with
    /// its data.
    ///
    /// # Errors
    /// [`Error::WrongAddress`] if nothing answers there, if the replica there belongs to another
    /// group, or if somebody removes it in the meantime. [`Error::NotPromoted`] if the replica
    /// cannot use the data. After any other error, the replica may have become a learner already.
    /// The call is always safe to repeat.
    pub fn add_voter(&self, address: &str) -> Pending<()> {
        self.shared.add(address, true)
    }

    /// Makes the replica at `address` a learner, which answers calls but has no vote. A voter stays
    /// a voter, but a learner no longer waits for a vote, unless it [asks](crate::Config::joining()) itself.
    ///
    /// # Errors
    /// The same as for [`add_voter`](Self::add_voter).
    pub fn add_learner(&self, address: &str) -> Pending<()> {
        self.shared.add(address, false)
    }

    /// Turns the voter at `address` into a learner, and leaves all other members as they are. If
    /// that voter is the leader, it hands over to another voter first. If the member is already a
    /// learner, any pending promotion is cancelled. A replica that is configured to
    /// [ask](crate::Config::joining()) for a vote becomes a voter again.
    ///
    /// # Errors
    /// As for [`remove_member`](Self::remove_member).
    pub fn demote_voter(&self, address: &str) -> Pending<()> {
        self.shared.change(parse(address).map(Change::Demote))
    }

    /// Removes the voter or learner at `address`. If that member is the leader, it hands over to
    /// another voter first. The removed replica is [fenced](crate::error::FenceReason) as soon as
    /// it finds out, even if it is down right now. It first finishes the writes that it has sent to the
    /// leader, and its other calls fail without any effect.
    ///
    /// # Errors
    /// [`Error::WrongAddress`] if no member has this address. [`Error::NotReady`] if too few voters
    /// would be left, or if the member is healthy and too few of the other voters become ready in
    /// time, or [`Error::OutcomeUnknown`] if that only turns out after a handover. The call is
    /// always safe to repeat.
    pub fn remove_member(&self, address: &str) -> Pending<()> {
        self.shared.change(parse(address).map(Change::Remove))
    }

    /// Changes the membership to exactly these voters and learners (§6), all of which must be
    /// members already. All other members are removed. A learner has to be ready before it gets a
    /// vote.
    ///
    /// The list also overrides any change that has finished before the current leader hears of this
    /// call. So if there may be other callers, use [`add_voter`](Self::add_voter),
    /// [`demote_voter`](Self::demote_voter) and [`remove_member`](Self::remove_member).
    ///
    /// # Errors
    /// [`Error::ChangeInProgress`] if another change is under way or gets ahead of this one, or if
    /// the list would call off a [promotion](crate::health::MemberHealth::promotion). Otherwise as
    /// for [`remove_member`](Self::remove_member).
    pub fn change_members(&self, voters: &[&str], learners: &[&str]) -> Pending<()> {
        self.shared.change_members(voters, learners)
    }

    /// Makes the voter at `address` the leader (thesis §3.10). Commands have to wait during the
    /// transfer. Until the next election, the new leader only hands over if it is unhealthy,
    /// whatever its [priority](crate::Config::leader_priority), and however many groups its host
    /// leads.
    ///
    /// # Errors
    /// [`Error::WrongAddress`] if no voter has this address, [`Error::NotReady`] unless the voter
    /// becomes ready in time, or [`Error::TransferFailed`].
    pub fn transfer_leadership(&self, address: &str) -> Pending<()> {
        let name = self.shared.mailbox.logger.name();
        log::info!(target: LEADER, "{name} was asked to make {address} the leader");
        self.shared.change(parse(address).map(Change::Transfer))
    }

    /// Has every voter write an empty entry, and verify or repair the files that its next start
    /// needs. The call succeeds once all voters have done so. An idle replica cannot notice that
    /// its disk has hung, so call this before you take a voter down based on
    /// [`Health::can_spare_a_voter`].
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if some voter does not finish in time. [`health`](Self::health)
    /// then shows which voter.
    pub fn probe_voters(&self) -> Pending<()> {
        self.shared.change(Ok(Change::Probe))
    }

    /// Has the replicas compare their states now, with a [scan](Store::scan) if the store has one.
    /// The call resolves once the leader has the request, and the results then show in each
    /// member's [`last_check`](crate::health::MemberHealth::last_check). Unlike a routine check, this
    /// one also finds a [difference in order](Health::order_difference).
    ///
    /// # Errors
    /// The call is always safe to repeat.
    pub fn check_consistency(&self) -> Pending<()> {
        self.shared.change(Ok(Change::Check))
    }

    /// **Replaces this replica's data with the leader's.** Use this if the replica has
    /// [diverged](Error::Diverged), and going back to the previous build has not helped. It also
    /// works in a [dispute](Error::Disputed), and if its [scan fails](Error::ScanFailed).
    /// Otherwise the call does nothing.
    ///
    /// The call resolves once the replica has begun. From then on the replica counts as diverged,
    /// until it has the new data. If the replica leads, it hands over first, so some other voter
    /// has to be healthy. [`health`](Self::health) shows the progress. Repeat the call if the
    /// replica restarts in the meantime.
    ///
    /// # Errors
    /// The call is always safe to repeat.
    pub fn replace_data(&self) -> Pending<()> {
        self.shared.replace_data()
    }

    /// Lets all members of an [obsolete](Error::Obsolete) group serve again. The call needs a
    /// quorum. **The restored group keeps running too,** so stop that group first.
    ///
    /// # Errors
    /// The call is always safe to repeat.
    pub fn keep_group(&self) -> Pending<()> {
        let name = self.shared.mailbox.logger.name();
        log::info!(target: BACKUPS, "{name} was asked to keep its group, in spite of any restore");
        self.shared.keep_group()
    }

    /// Takes a snapshot of this replica's state now. The replica never decodes the commands before
    /// the snapshot again. After a start, this waits until the replica has caught up with the state
    /// that readers saw before the restart.
    ///
    /// # Errors
    /// [`Error::SnapshotFailed`], [`Error::Diverged`], or [`Error::OutcomeUnknown`] if the snapshot
    /// takes too long. The call is always safe to repeat.
    pub fn snapshot(&self) -> Pending<()> {
        self.shared.snapshot()
    }

    /// Writes a backup with every command that was applied anywhere before this call, and blocks
    /// until the file is durable. The replica carries on meanwhile, and shows its
    /// [progress](Health::progress).
    ///
    /// We only replace an earlier backup of this very group, and do so atomically. A backup from
    /// before this group's restore, or from an earlier release, is kept as `FILE.kept-SECONDS`. Any
    /// other backup stays where it is and the call fails, so that no group destroys the last copy
    /// of another's data.
    ///
    /// If the state is in memory, the backup first waits until no snapshot, consistency check or
    /// other backup holds a copy of the state. A store with a [scan](Store::scan) but no digest,
    /// such as SQLite, cannot notice corrupt data by itself. So its backup only succeeds once the
    /// replicas have compared their data.
    ///
    /// # Errors
    /// As for [`backup::write`](crate::backup::write), or [`io::ErrorKind::AlreadyExists`] if
    /// `file` is the backup of another group. If the replica cannot be [read](Self::read), the error
    /// contains that [`Error`], which `downcast` returns.
    pub fn write_backup(&self, file: impl AsRef<Path>) -> io::Result<()> {
        self.back_up_at(file.as_ref(), false)
    }

    /// Like [`write_backup`](Self::write_backup), but also replaces the backup of another group.
    ///
    /// # Errors
    /// As for [`write_backup`](Self::write_backup).
    pub fn overwrite_backup(&self, file: impl AsRef<Path>) -> io::Result<()> {
        self.back_up_at(file.as_ref(), true)
    }

    fn back_up_at(&self, file: &Path, may_overwrite: bool) -> io::Result<()> {
        let target = BackupTarget::create(file)?.overwriting(may_overwrite);
        // An error of the replica has to stay as it is, so that the caller can get it back.
        let is_ours = |error: &io::Error| Error::inside(error).is_some();
        let written = self.back_up(&target.file);
        written.map_err(|error| if is_ours(&error) { error } else { target.explain(error) })?;
        target.finish()?;
        let name = self.shared.mailbox.logger.name();
        log::info!(target: BACKUPS, "{name} has written a backup to {}", file.display());
        Ok(())
    }
}

/// # For authors of products
///
/// These help you to build a database or a framework on top of a replica.
impl<S: Store> Handle<S> {
    /// Like [`submit`](Self::submit), for the few commands that have to get through while the group
    /// is overloaded, such as an operator's. The command still waits its turn, but only fails with
    /// [`Error::Busy`] beyond twice [`Config::max_pending_bytes`](crate::Config::max_pending_bytes).
    /// So nothing protects the group from a flood of these.
    ///
    /// # Errors
    /// As for `submit`.
    pub fn submit_essential(&self, command: S::Command) -> Pending<S::Outcome> {
        self.shared.submit(self.encode(command), Priority::Essential, None).with_outcome()
    }

    /// From now on, whenever this replica leads, it puts the command that `stamp` returns in front
    /// of the commands of each entry. So all replicas can get the time, or a random seed, from one
    /// source, and the value is taken after the callers have submitted their commands.
    ///
    /// **A time from here is only as right as the leader's clock,** and one that is too late cannot be
    /// taken back. A service should use `#[replicated]` instead, whose time a quorum has confirmed.
    /// Call this again after each start.
    ///
    /// `stamp` runs on the replica's thread, so it must be quick, and must not use or own a
    /// handle of this replica. Some of its results are never applied. A command that cannot be
    /// encoded is left out.
    pub fn stamp_entries(&self, mut stamp: impl FnMut() -> S::Command + Send + 'static) {
        *self.shared.stamp.lock() = Some(Box::new(move || stamp().encode().ok()));
    }

    /// From now on, `amend` can add to each [`health`](Self::health), which is what an operator's
    /// `status`, probes and metrics show. The group's own decisions are not affected. `amend` runs
    /// on the caller's thread. It must not wait for the store, or own a handle of this replica, which
    /// would then never be dropped.
    pub fn amend_health(&self, amend: impl Fn(&mut Health) + Send + Sync + 'static) {
        *self.shared.health_hook.lock() = Some(Arc::new(amend));
    }

    /// The ID by which a [`Status`] refers to this replica. A host generates the ID at random. It only
    /// changes if a volume [comes back](crate::Config::replacing) that was replaced.
    pub fn id(&self) -> ReplicaID {
        self.shared.mailbox.id()
    }

    /// The latest status of the replica's core, or `None` once the replica has stopped. If the
    /// replica has been stuck for an election timeout, for example on its disk, this shows a
    /// follower without a leader. For people, [`health`](Self::health) is more useful.
    pub fn status(&self) -> Option<Status> {
        self.shared.core_status()
    }
}

// Not part of the public API. Only kv and our other packages need these.
#[doc(hidden)]
impl<S: Store> Handle<S> {
    /// Begins to stop at once, without finishing the open calls or handing over.
    pub fn halt(&self) {
        self.shared.mailbox.halt();
    }

    /// Whether all members can read the compact format of commands.
    pub fn may_write_compact(&self) -> bool {
        self.shared.is_gate_open.load(Relaxed)
    }

    /// Like [`subscribe`](Self::subscribe), for a subscriber that only cares about who leads, and
    /// whether the replica has a state yet. A follower with only such subscribers still counts as
    /// idle, so it may get its entries a few milliseconds late.
    pub fn subscribe_idly(&self) -> Subscription {
        Subscription::new(self.shared.status.watcher(false))
    }

    /// Returns a reference that does not keep the replica running.
    pub fn downgrade(&self) -> WeakHandle<S> {
        WeakHandle { shared: Arc::downgrade(&self.shared), store: PhantomData }
    }

    /// Resolves once this replica has applied every command that was applied anywhere before this
    /// call. That is a [`read`](Self::read) without the lock, for a store that hands out views of
    /// its own.
    ///
    /// # Errors
    /// The call is always safe to repeat.
    pub fn read_barrier(&self) -> Pending<()> {
        self.shared.read_barrier()
    }

    /// The index of the [`bookmark`](Self::bookmark). The index only means something within this
    /// group.
    pub fn applied_index(&self) -> Index {
        self.shared.state.shown()
    }

    /// The number that distinguishes this group from any other group of the same name, such as one
    /// restored from its backup. It is `None` until this replica is a member.
    pub fn group_id(&self) -> Option<u64> {
        self.shared.status.read(|status| status.group_id)
    }

    /// Replaces this replica's note, which all members can see in their [`notes`](Self::notes). The
    /// note bypasses the log, and all members forget it at a restart. Use it for a version, a reading of
    /// your clock, or the address of your own API.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the note is larger than 4 KiB.
    pub fn publish_note(&self, note: impl Into<Vec<u8>>) -> Result<(), Error> {
        let note = note.into();
        if note.len() > MAX_NOTE_BYTES {
            return Err(Error::Invalid("a note must not have more than 4 KiB".into()));
        }
        self.shared.notes.lock().publish(note.into(), system::now());
        self.shared.mailbox.wake();
        Ok(())
    }

    /// The latest [note](Self::publish_note) that we have of each member, including this replica.
    pub fn notes(&self) -> BTreeMap<ReplicaID, Note> {
        self.shared.notes()
    }

    /// Whether all these `members` have upgraded, going by what `is_upgraded` finds in their
    /// [notes](Self::publish_note). If a number can describe your release, use
    /// [`wait_for_release`](Self::wait_for_release) instead, which follows the same rules.
    ///
    /// We must have heard from each member within `max_silence`, because a silent member may be in
    /// the middle of a rollback. We must also have heard from each member since any other one last
    /// started. Otherwise, A may have been stopped for a rollback just before B was upgraded, and
    /// both notes would still name the new release. If `members` is empty, the answer is `false`.
    pub fn have_upgraded(
        &self, members: &[ReplicaID], max_silence: Duration, is_upgraded: impl Fn(&[u8]) -> bool,
    ) -> bool {
        let now = system::now();
        let notes = self.shared.notes.lock();
        let sightings = Vec::from_iter(members.iter().map(|id| (id, notes.content_of(*id, now))));
        drop(notes);
        let since = now.checked_sub(max_silence);
        !members.is_empty() && find_laggard(&sightings, since, |note| is_upgraded(note)).is_none()
    }

    /// From now on, calls `observe` with the duration of each write to the log, including its
    /// fsync. `observe` runs on the replica's thread, so it must be quick, like recording a
    /// histogram.
    pub fn observe_log_writes(&self, observe: impl FnMut(Duration) + Send + 'static) {
        *self.shared.write_observer.lock() = Some(Box::new(observe));
    }

    /// Like [`write_backup`](Self::write_backup), but replaces the content of a standard `File` that is
    /// open for reading and writing. Use this if another process has chosen the file, with a
    /// [`BackupTarget`]. That process also has to make the file durable.
    ///
    /// # Errors
    /// As for [`write_backup`](Self::write_backup).
    pub fn write_backup_to(&self, file: RealFile) -> io::Result<()> {
        self.back_up(&(Box::new(file) as File))?;
        log::info!(target: BACKUPS, "{} has written a backup", self.shared.mailbox.logger.name());
        Ok(())
    }
}

impl<S: Store> Handle<S> {
    /// `shared` must have been started with a store of type `S`.
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let owner = Arc::new(StopOnDrop(shared.clone()));
        Handle { shared, owner: Some(owner), store: PhantomData }
    }

    fn back_up(&self, file: &File) -> io::Result<()> {
        Encoder::try_both(|encoder| {
            let file = file.try_clone()?;
            let meters = self.shared.mailbox.meters.clone();
            // Look the group up lazily. A replica that is still joining only knows its group by the
            // time that we get a view of its state.
            let shared = self.shared.clone();
            let origin = move || shared.origin_of_backups();
            let Some(turns) = &self.shared.copy_turns else {
                return self.with_view(encoder, move |writer| {
                    write_from(&file, origin(), writer, &meters)
                });
            };
            // We encode the copy in memory, so that a slow target does not make our turn longer.
            let turn = turns.join();
            while !turn.wait_until(system::now() + self.shared.config.longest_election_timeout()) {
                self.read_barrier().wait().map_err(io::Error::other)?;
            }
            let meter = meters.start(SnapshotTask::BackingUp, None);
            let encoded = self.with_view(encoder, move |writer| encode_in_memory(writer, meter));
            drop(turn);
            self.shared.mailbox.wake();
            write_from(&file, origin(), encoded?, &meters)
        })?;
        self.shared.confirm_backup().map_err(io::Error::other)
    }

    /// Takes a view of the latest state, and passes it to `write` on a thread with a large stack.
    fn with_view<R: Send + 'static>(
        &self, encoder: Encoder,
        write: impl FnOnce(SnapshotWriter) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let view = self.read(move |store| store.snapshot_with(encoder));
        let work = move || write(view.wait().map_err(io::Error::other)?.map_err(to_io)?);
        self.shared.copiers.run_and_wait(work)?
    }
}

impl<S: Store> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Handle { shared: self.shared.clone(), owner: self.owner.clone(), store: PhantomData }
    }
}

impl<S: Store> WeakHandle<S> {
    /// Returns a handle that does not keep the replica running either, however long you use it. Its
    /// calls fail with [`Error::Stopped`] once the program has dropped its own handles.
    pub fn get(&self) -> Option<Handle<S>> {
        Some(Handle { shared: self.shared.upgrade()?, owner: None, store: PhantomData })
    }
}

/// The parts of a handle's methods that don't depend on the type of its store. Here, they are
/// compiled only once.
impl Shared {
    fn submit(
        &self, encoded: Result<Bytes, CodecError>, priority: Priority,
        leadership: Option<&Leadership>,
    ) -> Pending<()> {
        let limit = self.config.max_command_bytes.min(MAX_COMMAND_BYTES - 1);
        let command = match encoded {
            Ok(bytes) if bytes.len() > limit => {
                let text = format!(
                    "the command has {} bytes, but `max_command_bytes` allows {limit}: split it",
                    bytes.len()
                );
                return Pending::failed(Error::Invalid(text));
            }
            Ok(bytes) => bytes,
            Err(reason) => {
                let text = format!("the command cannot be stored ({reason}): change its type");
                return Pending::failed(Error::Invalid(text));
            }
        };
        let for_simulator = simulator().map(|_| command.clone());
        let mut calls = self.calls.lock();
        // If other commands are waiting, the replica knows, and will send this one with them.
        let is_first = !calls.writes.has_waiting();
        let admitted = self.lifecycle().admit_store_call();
        let deadline = self.config.deadline();
        let pending = admitted.and_then(|()| {
            let term = leadership.map(|it| calls.leaderships.admit(it)).transpose()?;
            calls.writes.begin(command, deadline, priority, term)
        });
        drop(calls);
        let pending = self.count(CallKind::Write, deadline, pending);
        if let Some(command) = for_simulator {
            pending.show_to_simulator(&command);
        }
        if is_first {
            self.wake_for_calls();
        }
        pending
    }

    fn read_barrier(&self) -> Pending<()> {
        self.call_of_kind(CallKind::Read, |calls, deadline| {
            self.lifecycle().admit_store_call()?;
            calls.reads.begin(deadline)
        })
    }

    fn barrier_at(&self, Bookmark { group, index }: Bookmark) -> Pending<()> {
        let deadline = self.config.deadline();
        self.status.on_use();
        let pending = self.update_calls(|calls, wakers| {
            self.lifecycle().admit_store_call()?;
            let own_group = self.status.read(|status| status.group_id);
            if index > 0 && own_group.ok_or(Error::NotCurrent)? != group {
                return Err(Error::ForeignBookmark);
            }
            calls.reads.begin_at(index, deadline, wakers)
        });
        self.count(CallKind::Read, deadline, pending)
    }

    fn snapshot(&self) -> Pending<()> {
        self.call(|calls, deadline| {
            self.lifecycle().admit_store_call()?;
            calls.snapshots.begin(deadline)
        })
    }

    fn add(&self, address: &str, as_voter: bool) -> Pending<()> {
        self.call(|calls, deadline| {
            self.lifecycle().admit_change()?;
            calls.changes.begin_adding(parse(address)?, as_voter, deadline)
        })
    }

    fn change_members(&self, voters: &[&str], learners: &[&str]) -> Pending<()> {
        let parse_all = |texts: &[&str]| -> Result<BTreeSet<_>, _> {
            texts.iter().map(|text| parse(text)).collect()
        };
        let change = parse_all(voters)
            .and_then(|voters| Ok(Change::Set { voters, learners: parse_all(learners)? }));
        self.change(change)
    }

    pub(crate) fn change(&self, change: Result<Change, Error>) -> Pending<()> {
        self.call(|calls, deadline| {
            self.lifecycle().admit_change()?;
            calls.changes.begin(change?, deadline)
        })
    }

    fn keep_group(&self) -> Pending<()> {
        self.call(|calls, deadline| match self.lifecycle().admit_change() {
            Ok(()) | Err(Error::Obsolete) => calls.changes.begin(Change::KeepGroup, deadline),
            Err(error) => Err(error),
        })
    }

    fn replace_data(&self) -> Pending<()> {
        self.call(|calls, deadline| {
            self.lifecycle().admit_change()?;
            calls.repairs.begin(deadline)
        })
    }

    /// Queues a call, and wakes the replica.
    fn call(
        &self, queue: impl FnOnce(&mut Calls, Instant) -> Result<Pending<()>, Error>,
    ) -> Pending<()> {
        self.status.on_use();
        let pending = self.call_of_kind(CallKind::Operator, queue);
        self.mailbox.wake();
        pending
    }

    fn call_of_kind(
        &self, kind: CallKind,
        queue: impl FnOnce(&mut Calls, Instant) -> Result<Pending<()>, Error>,
    ) -> Pending<()> {
        let mut calls = self.calls.lock();
        let deadline = self.config.deadline();
        let pending = queue(&mut calls, deadline);
        drop(calls);
        self.wake_for_calls();
        self.count(kind, deadline, pending)
    }

    /// Adds a call to the statistics. Its deadline tells us when it began.
    fn count(
        &self, kind: CallKind, deadline: Instant, pending: Result<Pending<()>, Error>,
    ) -> Pending<()> {
        let began_at = deadline - self.config.capped_call_timeout();
        pending.unwrap_or_else(Pending::failed).counted(&self.counters, kind, began_at)
    }

    fn members(&self) -> BTreeMap<ReplicaID, String> {
        let members = self.status.read(|status| status.members.clone());
        members.iter().map(|(id, address)| (*id, address.to_string())).collect()
    }

    fn notes(&self) -> BTreeMap<ReplicaID, Note> {
        let members = self.status.read(|status| status.members.keys().copied().collect());
        self.notes.lock().of(&members, system::now())
    }

    pub(crate) fn core_status(&self) -> Option<Status> {
        self.status.read(|status| status.core(system::now()))
    }
}

fn parse(address: &str) -> Result<Address, Error> {
    Address::parse(address).map_err(|_| Error::WrongAddress(AddressError::Unknown))
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        let StopOnDrop(shared) = self;
        // If the replica failed, the error has already been logged.
        let _ = shared.stop();
        // A thread that hangs still needs the store when it comes back.
        if !shared.has_given_up() {
            shared.state.release();
        }
    }
}

impl<S: Store> fmt::Debug for WeakHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakHandle").finish_non_exhaustive()
    }
}

impl<S: Store> fmt::Debug for Handle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Handle");
        fields.field("id", &self.id()).field("status", &self.status()).finish_non_exhaustive()
    }
}

impl<S: Store, R, F: FnOnce(&S) -> R> PendingRead<S, F> {
    fn new(replica: &Handle<S>, permission: Option<Pending<()>>, read: F) -> Self {
        PendingRead {
            shared: replica.shared.clone(),
            store: PhantomData,
            permission,
            deadline: None,
            ticket: Ticket::default(),
            read: Some(read),
        }
    }

    /// Blocks this thread until the read is done.
    ///
    /// # Errors
    /// If the read failed, in which case its closure has not run.
    pub fn wait(self) -> Result<R, Error> {
        block_on(self)
    }
}

impl<S: Store, F> Drop for PendingRead<S, F> {
    fn drop(&mut self) {
        self.shared.state.leave(&mut self.ticket);
    }
}

// We only ever move the closure out, and never pin it.
impl<S: Store, F> Unpin for PendingRead<S, F> {}

impl<S: Store, R, F: FnOnce(&S) -> R> Future for PendingRead<S, F> {
    type Output = Result<R, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let PendingRead { shared, permission, deadline, ticket, read, .. } = &mut *self;
        let deadline = *deadline.get_or_insert_with(|| shared.config.deadline());
        if let Some(pending) = permission {
            ready!(Pin::new(pending).poll(context))?;
            *permission = None;
        }
        let state = ready!(shared.state.poll_read(ticket, deadline, context.waker()))?;
        let read = read.take().expect("this read has already been awaited");
        Poll::Ready(Ok(read(state.downcast())))
    }
}

impl<S: Store, F> fmt::Debug for PendingRead<S, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingRead").field("permission", &self.permission).finish_non_exhaustive()
    }
}
