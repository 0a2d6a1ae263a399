//! The commands that need the running program.

use crate::admin_dir::AdminDir;
use crate::display::{Bar, Report, describe_health, headline};
use crate::protocol::{Action, AdminRequest, AdminResponse, Healths, NOT_RUNNING};
use crate::protocol::{receive, send, send_file};
use crate::text::escape;
use indicatif::DecimalBytes;
use little_raft_cluster::backup::BackupTarget;
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::health::{Health, LastCheck, MemberHealth, Phase, SnapshotTask};
use little_raft_cluster::{Error, Index, StoreResult};
use serde::Serialize;
use serde_json::json;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Seek, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// How often we ask for the health while we wait for something. The value is arbitrary.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The program answers a request for its health at once, unless it is paused as a whole.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `bootstrap` waits for a program that is still starting. The value is arbitrary.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// `add-voter` stops watching if it sees no promotion for this long, and `check` if a member does
/// not serve. This is long enough for an election.
const MAX_ABSENCE: Duration = Duration::from_secs(10);
/// `add-voter` also stops if the learner is unreachable, or makes no progress, for this long. Both are normal for
/// a while: a large `State` is silent while it loads, and an export may write nothing at first.
const MAX_UNREACHABLE: Duration = Duration::from_secs(60);
const MAX_IDLE: Duration = Duration::from_secs(600);
const NOT_COMPARED: &str = "this replica is still comparing its data: try again in a moment";
const NOTHING_TO_DO: &str = "this replica has not diverged, so nothing was done";

/// The host that a command is for, and the group if the operator has named one.
pub(crate) struct Client<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) group: Option<&'a str>,
}

/// Sends a request of your own to the program that runs in a host's directory, and blocks until its
/// [handler](crate::Admin::on_request) has answered.
///
/// # Errors
/// If the program cannot be reached, or the handler fails.
pub fn ask(dir: impl AsRef<Path>, request: &impl Serialize) -> StoreResult<String> {
    let client = Client { dir: dir.as_ref(), group: None };
    match client.request(&AdminRequest::Custom(serde_json::to_value(request)?))? {
        AdminResponse::Answer(answer) => Ok(answer),
        AdminResponse::Failed(error) => Err(error.into()),
        other => Err(format!("the program sent the unexpected response {other:?}").into()),
    }
}

impl Client<'_> {
    fn request(&self, request: &AdminRequest) -> io::Result<AdminResponse> {
        self.exchange(request).map(|(response, _)| response)
    }

    /// Also returns the connection, for whatever follows the response.
    fn exchange(
        &self, request: &AdminRequest,
    ) -> io::Result<(AdminResponse, BufReader<UnixStream>)> {
        let exchange = || {
            let stream = UnixStream::connect(AdminDir::open(self.dir)?.socket())?;
            stream.set_read_timeout(
                matches!(request, AdminRequest::Health).then_some(HEALTH_TIMEOUT),
            )?;
            send(&stream, request)?;
            let mut connection = BufReader::new(stream);
            Ok((receive(&mut connection)?, connection))
        };
        exchange().map_err(|error: io::Error| {
            let advice = match error.kind() {
                ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                    "no program is running there. Start the program, check the path, or try \
                     `inspect`"
                }
                ErrorKind::FileTooLarge => return error,
                ErrorKind::PermissionDenied => "only the directory's owner may give commands",
                _ if matches!(request, AdminRequest::Health) => {
                    "the program has not answered. Check that it is still running"
                }
                _ => {
                    "the program has not answered, so the command may or may not have taken \
                     effect. Check that the program is still running, and see `status`"
                }
            };
            let dir = self.dir.display();
            io::Error::new(error.kind(), format!("cannot reach {dir}: {advice}"))
        })
    }

    fn all_healths(&self) -> StoreResult<Healths> {
        match self.request(&AdminRequest::Health)? {
            AdminResponse::Health(healths) => Ok(healths),
            other => Err(format!("the program sent the unexpected response {other:?}").into()),
        }
    }

    /// The health of the groups that the command is for. There is at least one.
    fn healths(&self) -> StoreResult<Healths> {
        let mut healths = self.all_healths()?;
        let running = Vec::from_iter(healths.keys().cloned());
        healths.retain(|name, _| self.group.is_none_or(|group| group == name));
        match self.group {
            _ if !healths.is_empty() => Ok(healths),
            Some(group) if !running.is_empty() => {
                Err(format!("{group} is not among the groups {running:?}").into())
            }
            _ => Err("the program is starting, and is not running any group yet".into()),
        }
    }

    /// Leaves out the groups that are not running, unless none is. Otherwise a group that a release
    /// has retired would make every host unready.
    fn running_healths(&self) -> StoreResult<Healths> {
        let mut healths = self.healths()?;
        if healths.values().any(|health| health.reason != NOT_RUNNING) {
            healths.retain(|_, health| health.reason != NOT_RUNNING);
        }
        Ok(healths)
    }

    pub(crate) fn status(&self) -> StoreResult<Report> {
        Ok(report(&self.healths()?, describe_health, true))
    }

    pub(crate) fn health(&self, only_liveness: bool) -> StoreResult<Report> {
        // The program may be restoring a large backup.
        if only_liveness && self.all_healths()?.is_empty() {
            return Ok(Report::done("the program is running, but has no group yet".into()));
        }
        let healths = self.running_healths()?;
        let is_fine = |health: &Health| match only_liveness {
            // A restart would not bring a removed replica back.
            true if health.fenced == Some(FenceReason::Removed) => true,
            // The program has dropped this replica on purpose, or is about to start it again.
            true if health.reason == NOT_RUNNING => true,
            true => !matches!(health.phase, Phase::Stuck | Phase::Stopped),
            false => health.phase == Phase::Serving,
        };
        Ok(report(&healths, headline, healths.values().all(is_fine)))
    }

    /// The program may still be starting, so an error only counts at the end.
    pub(crate) fn wait(&self, timeout: Duration) -> StoreResult<Report> {
        let began = Instant::now();
        let _bar = Bar::new("waiting for all voters".into());
        loop {
            match self.healths() {
                Ok(healths) if healths.values().all(is_complete) && self.pass_probes(&healths) => {
                    return Ok(ready(&healths));
                }
                _ if began.elapsed() >= timeout => {
                    let mut report = report(&self.healths()?, describe_health, false);
                    let seconds = timeout.as_secs();
                    report.text = format!("not ready after {seconds} s:\n{}", report.text);
                    return Ok(report);
                }
                _ => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// A health report says nothing about a disk that has hung while it was idle. A report may also
    /// predate a member's restart, unless we fetch it after a probe.
    fn pass_probes(&self, healths: &Healths) -> bool {
        let pass = |group: &String| {
            let request = AdminRequest::Act { group: group.clone(), action: Action::Probe };
            matches!(self.request(&request), Ok(AdminResponse::Done))
        };
        healths.keys().all(pass) && self.healths().is_ok_and(|it| it.values().all(is_complete))
    }

    /// Changes the members or the leader of each group, one after the other.
    pub(crate) fn change(
        &self, action: &Action, address: &str, outcome: &str,
    ) -> StoreResult<Report> {
        for group in self.healths()?.keys() {
            self.act(group, action, Some(address)).map_err(|error| format!("{group}: {error}"))?;
        }
        Ok(Report::done(format!("{address} {outcome}")))
    }

    /// Sends the request to all groups before watching any, so that all promotions finish even if
    /// we are interrupted while watching.
    pub(crate) fn add_voter(&self, address: &str) -> StoreResult<Report> {
        let action = Action::AddVoter(address.into());
        let mut unfinished = Vec::new();
        for group in self.healths()?.into_keys() {
            let is_done = self.try_act(&group, &action, Some(address));
            if !is_done.map_err(|error| format!("{group}: {error}"))? {
                unfinished.push(group);
            }
        }
        for group in unfinished {
            self.watch_promotion(&group, address).map_err(|error| format!("{group}: {error}"))?;
        }
        Ok(Report::done(format!("{address} is a voter")))
    }

    fn watch_promotion(&self, group: &str, address: &str) -> StoreResult<()> {
        let bar = Bar::new(format!("{group}: waiting"));
        let mut seen_at = Instant::now();
        loop {
            let health = self.healths()?.remove(group).ok_or("the replica has stopped")?;
            show_progress(&bar, group, &health, Some(address));
            let member = member_at(&health, Some(address));
            let promotion = member.and_then(|member| member.promotion);
            match member {
                // The report also shows a vote that is not committed yet, so the leader has to confirm it.
                Some(member) if member.is_voter && member.is_ready() => {
                    return self.act(group, &Action::AddVoter(address.into()), Some(address));
                }
                Some(member) if member.phase.needs_operator() => {
                    return Err(Error::NotPromoted(member.phase).into());
                }
                _ if promotion.is_some() => seen_at = Instant::now(),
                _ => {}
            }
            let is_unreachable = member.is_some_and(|it| it.phase == Phase::Unreachable);
            let max_idle = if is_unreachable { MAX_UNREACHABLE } else { MAX_IDLE };
            if seen_at.elapsed() > MAX_ABSENCE || promotion.is_some_and(|it| it.idle > max_idle) {
                let outlook = match promotion {
                    Some(_) => {
                        "the new member makes no progress, but will still get its vote \
                         once it is ready"
                    }
                    None => {
                        "the promotion was interrupted or called off, and this command is \
                         safe to repeat"
                    }
                };
                return Err(format!("{outlook}\n{}", describe_health(group, &health)).into());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Without `--group`, this acts on the groups that need an operator or, if only one group is
    /// running, on that group.
    pub(crate) fn replace_data(&self) -> StoreResult<Report> {
        let mut healths = self.running_healths()?;
        if healths.len() > 1 {
            healths.retain(|_, health| health.phase.needs_operator() || health.is_disputed);
        }
        if healths.is_empty() {
            return Err("no group has diverged here: name the group to replace with --group".into());
        }
        healths.retain(|_, health| !is_healthy(health));
        if healths.is_empty() {
            return Ok(Report::done(NOTHING_TO_DO.into()));
        }
        for (group, health) in &healths {
            if (health.phase == Phase::Loading && health.is_verifying)
                || (health.phase == Phase::Serving && own_check(health).is_none())
            {
                return Err(NOT_COMPARED.into());
            }
            if healthy_peer(health).is_none_or(|peer| !peer.is_voter) {
                let advice = "no other voter is serving, so there is no data to fetch: start one, \
                              make a healthy learner a voter, or go back to the previous build";
                return Err(format!("{advice}\n{}", describe_health(group, health)).into());
            }
            self.act(group, &Action::ReplaceData, None)?;
        }
        for group in healths.keys() {
            self.watch_replacement(group).map_err(|error| format!("{group}: {error}"))?;
        }
        Ok(Report::done("this replica agrees with the others, and is serving".into()))
    }

    /// Waits until the new data has passed a check, because a faulty build may spoil it again.
    fn watch_replacement(&self, group: &str) -> StoreResult<()> {
        let bar = Bar::new(format!("{group}: waiting"));
        let mut active_at = Instant::now();
        let mut divergence = None;
        let mut began_at = None;
        loop {
            let health = self.healths()?.remove(group).ok_or("the replica has stopped")?;
            let began_at = *began_at.get_or_insert(health.commit);
            show_progress(&bar, group, &health, Some(&health.address));
            if is_healthy(&health) {
                return Ok(());
            }
            let is_busy = |it: &MemberHealth| it.progress.is_some_and(|it| it.idle < MAX_IDLE);
            let is_catching_up = matches!(health.phase, Phase::Loading | Phase::Serving);
            if is_catching_up || health.members.iter().any(is_busy) {
                active_at = Instant::now();
            }
            let fail = |text| Err(format!("{text}\n{}", describe_health(group, &health)).into());
            // The reason names the index at which the replica diverged.
            let differs_again = match health.phase {
                Phase::Diverged => {
                    *divergence.get_or_insert(health.reason.clone()) != health.reason
                }
                // The leader may still report a check of the old data, so we only count the checks
                // after `began_at`.
                _ => own_check(&health).is_some_and(|it| it.differs && it.index > began_at),
            };
            if differs_again && health.is_disputed {
                return fail(
                    "this replica has the leader's data, but the replicas still differ: check its \
                     build, and whether another replica needs `replace-data` too",
                );
            }
            if differs_again {
                return fail("this replica's new data differs again: check its build");
            }
            if active_at.elapsed() > MAX_UNREACHABLE {
                return fail(
                    "this replica's new data has not arrived yet: repeat this command to keep \
                     watching",
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn keep_group(&self) -> StoreResult<Report> {
        for group in self.healths()?.keys() {
            self.act(group, &Action::KeepGroup, None)
                .map_err(|error| format!("{group}: {error}"))?;
        }
        Ok(Report::done("the group was kept".into()))
    }

    pub(crate) fn check(&self) -> StoreResult<Report> {
        for (group, before) in self.healths()? {
            if before.members.is_empty() {
                return Err(format!("{group}: {}", before.reason).into());
            }
            let health =
                self.compare(&group, before.commit).map_err(|error| format!("{group}: {error}"))?;
            let agrees = |it: &&MemberHealth| {
                it.last_check.is_some_and(|it| it.requested > before.commit && it.agrees)
            };
            if let Some(member) = health.members.iter().find(|it| !agrees(it)) {
                let differs = member.phase == Phase::Diverged
                    || member.last_check.is_some_and(|it| it.differs);
                let verdict = if differs { "differs" } else { "could not be compared" };
                let status = describe_health(&group, &health);
                return Err(format!("{} {verdict}\n{status}", member.address).into());
            }
            if let Some(difference) = &health.order_difference {
                return Err(format!("{group}: {}", escape(difference)).into());
            }
        }
        Ok(Report::done("all members have the same data".into()))
    }

    /// Waits until the members that are serving have been compared after this index, however long
    /// their scans take. A member that is busy skips a round, and then asks for another.
    fn compare(&self, group: &str, mut index: Index) -> StoreResult<Health> {
        let _bar = Bar::new(format!("{group}: comparing"));
        let mut ask_at = Instant::now();
        let mut term = None;
        let mut term_began = Instant::now();
        loop {
            let health = self.healths()?.remove(group).ok_or("the replica has stopped")?;
            // A new leader has not seen our request for a check, nor its result, so we ask again in
            // each new term. We also ask every 30 seconds, because a member that restarts forgets
            // the request.
            if term.replace(health.term) != Some(health.term) {
                index = index.max(health.commit);
                term_began = Instant::now();
                ask_at = term_began;
            }
            if Instant::now() >= ask_at {
                self.act(group, &Action::Check, None)?;
                ask_at += Duration::from_secs(30);
            }
            // A new leader needs a moment to hear how its members are doing.
            let is_early = term_began.elapsed() < MAX_ABSENCE;
            let is_pending = |it: &MemberHealth| {
                let may_answer = it.is_ready() || (is_early && !it.phase.needs_operator());
                may_answer && it.last_check.is_none_or(|it| it.requested <= index)
            };
            if !health.members.iter().any(is_pending) {
                return Ok(health);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn bootstrap(&self, backup: Option<&Path>) -> StoreResult<Report> {
        let began = Instant::now();
        let is_running = |health: &Health| health.reason != NOT_RUNNING;
        let has_started = || self.all_healths().is_ok_and(|all| all.values().any(is_running));
        while !has_started() && began.elapsed() < START_TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
        let groups = match backup {
            Some(_) => vec![self.only_group()?],
            None => self.groups_to_bootstrap()?,
        };
        for group in groups {
            let result = match backup {
                Some(path) => self.bootstrap_from(&group, path),
                None => self.act(&group, &Action::Bootstrap(None), None),
            };
            result.map_err(|error| format!("{group}: {error}"))?;
        }
        Ok(Report::done("the cluster is running".into()))
    }

    fn bootstrap_from(&self, group: &str, path: &Path) -> StoreResult<()> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| format!("cannot read {name}: {error}"))?;
        let (mut response, mut connection) =
            self.exchange(&AdminRequest::BootstrapFrom { group: group.into(), name })?;
        if let AdminResponse::Ready = response {
            send_file(connection.get_ref(), &file)?;
            response = self.show_progress_during(group, None, || receive(&mut connection)).map_err(
                |_| "the program has not answered, so the group may or may not exist: see `status`",
            )?;
        }
        match response {
            AdminResponse::Done => Ok(()),
            AdminResponse::Failed(reason) => Err(escape(&reason).into()),
            other => Err(format!("the program sent the unexpected response {other:?}").into()),
        }
    }

    /// Leaves out the groups that exist, unless all do. So a command that has failed halfway can be
    /// repeated.
    fn groups_to_bootstrap(&self) -> StoreResult<Vec<String>> {
        let mut healths = self.running_healths()?;
        let is_new = |health: &Health| health.phase == Phase::Waiting && health.commit == 0;
        if healths.values().any(is_new) {
            healths.retain(|_, health| is_new(health));
        }
        Ok(healths.into_keys().collect())
    }

    pub(crate) fn backup(&self, path: &Path, may_overwrite: bool) -> StoreResult<Report> {
        let group = self.only_group()?;
        let target = BackupTarget::create(path)?.overwriting(may_overwrite);
        let file = target.share_file()?;
        self.back_up_to(&group, &file, || target.finish())?;
        Ok(Report::done(format!("wrote {}", path.display())))
    }

    /// The backup goes to a file first, so that a slow reader does not keep the store's view open.
    pub(crate) fn stream_backup(&self, out: &mut dyn Write) -> StoreResult<Report> {
        let group = self.only_group()?;
        let file = AdminDir::open(self.dir)?.nameless_file()?;
        self.back_up_to(&group, &file, || {
            (&file).rewind()?;
            let copied = io::copy(&mut &file, out).and_then(|_| out.flush());
            copied.map_err(|error| io::Error::other(format!("the backup is incomplete: {error}")))
        })?;
        Ok(Report::done(format!("wrote a backup of {}", DecimalBytes(file.metadata()?.len()))))
    }

    /// Has the program write a backup to `file`, and then calls `deliver`.
    fn back_up_to(
        &self, group: &str, file: &File, deliver: impl FnOnce() -> io::Result<()>,
    ) -> StoreResult<()> {
        let check = |response| match response {
            AdminResponse::Ready | AdminResponse::Done => Ok(()),
            AdminResponse::Failed(reason) => Err(format!("cannot write the backup: {reason}")),
            other => Err(format!("the program sent the unexpected response {other:?}")),
        };
        let (response, mut connection) =
            self.exchange(&AdminRequest::Backup { group: group.into() })?;
        check(response)?;
        send_file(connection.get_ref(), file)?;
        let response = self.show_progress_during(group, None, || receive(&mut connection));
        check(
            response
                .map_err(|_| "the backup is incomplete: check that the program is still running")?,
        )?;
        deliver()?;
        // The backup is good even if the program does not get to record it.
        let confirmed = send(connection.get_ref(), &AdminResponse::Done);
        let _ = confirmed.and_then(|()| receive::<AdminResponse>(&mut connection));
        Ok(())
    }

    fn only_group(&self) -> StoreResult<String> {
        match &Vec::from_iter(self.running_healths()?.into_keys())[..] {
            [group] => Ok(group.clone()),
            groups => {
                Err(format!("a backup has one group: choose among {groups:?} with --group").into())
            }
        }
    }

    fn act(&self, group: &str, action: &Action, address: Option<&str>) -> StoreResult<()> {
        if self.try_act(group, action, address)? {
            return Ok(());
        }
        let health = self.healths().ok().and_then(|mut healths| healths.remove(group));
        let status = describe_health(group, &health.ok_or(Error::OutcomeUnknown)?);
        Err(format!("the command is not done yet, and is safe to repeat\n{status}").into())
    }

    fn show_progress_during<R: Send>(
        &self, group: &str, address: Option<&str>, wait: impl FnOnce() -> R + Send,
    ) -> R {
        let bar = Bar::new(format!("{group}: waiting"));
        while_polling(wait, || {
            if let Some(health) = self.healths().unwrap_or_default().get(group) {
                show_progress(&bar, group, health, address);
            }
        })
    }

    /// Returns false if the call has timed out.
    fn try_act(&self, group: &str, action: &Action, address: Option<&str>) -> StoreResult<bool> {
        let request = AdminRequest::Act { group: group.into(), action: action.clone() };
        match self.show_progress_during(group, address, || self.request(&request))? {
            AdminResponse::Done => Ok(true),
            AdminResponse::Unfinished(_) => Ok(false),
            AdminResponse::Failed(reason) => Err(escape(&reason).into()),
            AdminResponse::Health(_) | AdminResponse::Answer(_) | AdminResponse::Ready => {
                Err("the program sent an unexpected response".into())
            }
        }
    }
}

fn report(healths: &Healths, describe: fn(&str, &Health) -> String, is_success: bool) -> Report {
    let lines = Vec::from_iter(healths.iter().map(|(group, health)| describe(group, health)));
    Report { text: lines.join("\n"), json: json!(healths), is_success }
}

fn voters(health: &Health) -> impl Iterator<Item = &MemberHealth> {
    health.members.iter().filter(|member| member.is_voter)
}

/// Whether waiting would not make the group any safer.
fn is_complete(health: &Health) -> bool {
    health.phase == Phase::Serving
        && voters(health).all(MemberHealth::has_passed_check)
        && (health.can_spare_a_voter || voters(health).count() < 3)
}

/// Whether this replica is serving, and its latest check has found no difference.
fn is_healthy(health: &Health) -> bool {
    health.phase == Phase::Serving && own_check(health).is_some_and(|check| !check.differs)
}

fn own_check(health: &Health) -> Option<LastCheck> {
    member_at(health, Some(&health.address))?.last_check
}

/// Picks another member that is serving, or that only waits for a dispute about the state to be
/// resolved. Prefers a voter.
fn healthy_peer(health: &Health) -> Option<&MemberHealth> {
    let is_disputing = |it: &MemberHealth| {
        it.phase == Phase::Loading && it.last_check.is_some_and(|it| it.differs)
    };
    let has_data = |it: &&MemberHealth| it.is_ready() || is_disputing(it);
    let peers = health.members.iter().filter(has_data).filter(|it| it.address != health.address);
    peers.max_by_key(|peer| peer.is_voter)
}

fn ready(healths: &Healths) -> Report {
    let text = match healths.values().all(|health| health.can_spare_a_voter) {
        true => "all voters are serving, and one may go down",
        false => "all voters are serving, but with fewer than three, none may go down",
    };
    Report { text: text.into(), json: json!(healths), is_success: true }
}

/// Finds the member at `address`. While a member is being replaced, two members have that address,
/// and we return the learner, which is the one that runs there.
fn member_at<'a>(health: &'a Health, address: Option<&str>) -> Option<&'a MemberHealth> {
    let is_there =
        |it: &&MemberHealth| address.is_some_and(|text| it.address.eq_ignore_ascii_case(text));
    health.members.iter().filter(is_there).min_by_key(|member| member.is_voter)
}

fn show_progress(bar: &Bar, group: &str, health: &Health, address: Option<&str>) {
    let member = member_at(health, address);
    let backup = health.progress.iter().find(|it| it.task == SnapshotTask::BackingUp).copied();
    match (member.map_or(backup, |member| member.progress), member) {
        (Some(progress), _) => {
            let message = format!("{group}: {}", progress.task);
            bar.show(message, Some((progress.bytes, progress.total)));
        }
        (None, Some(MemberHealth { address, phase, applied, .. })) => {
            let commit = health.commit;
            bar.show(format!("{group}: {address} is {phase}, at {applied} of {commit}"), None);
        }
        (None, None) => {}
    }
}

/// Runs `work` on another thread, and calls `poll` until it is done.
fn while_polling<R: Send>(work: impl FnOnce() -> R + Send, poll: impl Fn()) -> R {
    let (is_done, wait_for_it) = channel::<()>();
    thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let _is_done = is_done;
            work()
        });
        while wait_for_it.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            poll();
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
