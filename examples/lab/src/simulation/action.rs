//! What a visitor can do to the cluster, and how we encode that in a link.

use little_raft::ReplicaID;
use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

/// Microseconds since the start of the run.
pub type Time = u64;

/// When a replica crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// Immediately.
    Now,
    /// During its next fsync, so that the write is lost.
    BeforeFsync,
    /// After its next fsync, but before it sends the messages that were waiting for it.
    AfterFsync,
}

/// What happens to messages from one replica to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// They arrive.
    Works,
    /// They arrive late.
    Slow,
    /// They are lost.
    Cut,
}

/// One thing that a visitor, or a lesson, does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Propose the next letter at a replica.
    Write(ReplicaID),
    /// Ask a replica for all letters.
    Read(ReplicaID),
    /// Crash a replica now, or at its next fsync.
    Crash(ReplicaID, CrashPoint),
    /// Call off the crash that is scheduled for a replica's next fsync.
    CancelCrash(ReplicaID),
    /// Start a replica from what it has persisted.
    Restart(ReplicaID),
    /// Freeze a replica. It keeps all its state, but does nothing.
    Pause(ReplicaID),
    /// Let a paused replica continue.
    Resume(ReplicaID),
    /// Make a replica's timer expire now.
    Timeout(ReplicaID),
    /// Change what happens to messages from one replica to another.
    Link(ReplicaID, ReplicaID, LinkState),
    /// Make all links work again.
    Heal,
    /// Drop a message that is in flight.
    Lose(u64),
    /// Deliver a message right now.
    Deliver(u64),
    /// Start another machine. It waits until it is added to the cluster.
    AddMachine,
    /// Ask the leader to change the membership.
    Members {
        /// The replicas that vote.
        voters: BTreeSet<ReplicaID>,
        /// The replicas that only receive the log.
        learners: BTreeSet<ReplicaID>,
    },
    /// Ask the leader to hand over to this replica.
    TransferLeadership(ReplicaID),
}

fn join(ids: &BTreeSet<ReplicaID>) -> String {
    let ids: Vec<String> = ids.iter().map(ReplicaID::to_string).collect();
    ids.join("+")
}

impl Display for Action {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Action::Write(id) => write!(f, "write.{id}"),
            Action::Read(id) => write!(f, "read.{id}"),
            Action::Crash(id, CrashPoint::Now) => write!(f, "crash.{id}"),
            Action::Crash(id, CrashPoint::BeforeFsync) => write!(f, "crash-before-fsync.{id}"),
            Action::Crash(id, CrashPoint::AfterFsync) => write!(f, "crash-after-fsync.{id}"),
            Action::CancelCrash(id) => write!(f, "cancel-crash.{id}"),
            Action::Restart(id) => write!(f, "restart.{id}"),
            Action::Pause(id) => write!(f, "pause.{id}"),
            Action::Resume(id) => write!(f, "resume.{id}"),
            Action::Timeout(id) => write!(f, "timeout.{id}"),
            Action::Link(from, to, LinkState::Works) => write!(f, "join.{from}.{to}"),
            Action::Link(from, to, LinkState::Slow) => write!(f, "slow.{from}.{to}"),
            Action::Link(from, to, LinkState::Cut) => write!(f, "cut.{from}.{to}"),
            Action::Heal => write!(f, "heal"),
            Action::Lose(number) => write!(f, "lose.{number}"),
            Action::Deliver(number) => write!(f, "deliver.{number}"),
            Action::AddMachine => write!(f, "add"),
            Action::Members { voters, learners } => {
                write!(f, "members.{}.{}", join(voters), join(learners))
            }
            Action::TransferLeadership(id) => write!(f, "transfer.{id}"),
        }
    }
}

fn parse<N: FromStr>(word: Option<&str>) -> Result<N, String> {
    let word = word.ok_or("a number is missing")?;
    word.parse().map_err(|_| format!("{word:?} is not a number"))
}

fn parse_ids(word: Option<&str>) -> Result<BTreeSet<ReplicaID>, String> {
    let mut ids = BTreeSet::new();
    for id in word.unwrap_or_default().split('+').filter(|id| !id.is_empty()) {
        ids.insert(parse(Some(id))?);
    }
    Ok(ids)
}

impl FromStr for Action {
    type Err = String;

    fn from_str(text: &str) -> Result<Action, String> {
        let mut words = text.split('.');
        let name = words.next().unwrap_or_default();
        let mut next = || words.next();
        Ok(match name {
            "write" => Action::Write(parse(next())?),
            "read" => Action::Read(parse(next())?),
            "crash" => Action::Crash(parse(next())?, CrashPoint::Now),
            "crash-before-fsync" => Action::Crash(parse(next())?, CrashPoint::BeforeFsync),
            "crash-after-fsync" => Action::Crash(parse(next())?, CrashPoint::AfterFsync),
            "cancel-crash" => Action::CancelCrash(parse(next())?),
            "restart" => Action::Restart(parse(next())?),
            "pause" => Action::Pause(parse(next())?),
            "resume" => Action::Resume(parse(next())?),
            "timeout" => Action::Timeout(parse(next())?),
            "join" => Action::Link(parse(next())?, parse(next())?, LinkState::Works),
            "slow" => Action::Link(parse(next())?, parse(next())?, LinkState::Slow),
            "cut" => Action::Link(parse(next())?, parse(next())?, LinkState::Cut),
            "heal" => Action::Heal,
            "lose" => Action::Lose(parse(next())?),
            "deliver" => Action::Deliver(parse(next())?),
            "add" => Action::AddMachine,
            "members" => {
                Action::Members { voters: parse_ids(next())?, learners: parse_ids(next())? }
            }
            "transfer" => Action::TransferLeadership(parse(next())?),
            _ => return Err(format!("{name:?} is not an action")),
        })
    }
}

/// The starting conditions of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of replicas, from 3 to 7.
    pub replicas: usize,
    /// The seed for all random numbers.
    pub seed: u64,
    /// The name of the lesson that the run shows, if any.
    pub lesson: Option<String>,
}

/// An action with its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedAction {
    /// When it happens.
    pub at: Time,
    /// What happens.
    pub action: Action,
}

/// One moment in a run. Everything that happens follows from the setup and the actions, so this is
/// all that a link has to contain.
///
/// As text, it looks like `5~7~election~1200.crash.2~@3000`. The parts are the number of replicas,
/// the seed, the lesson, the actions with their times in microseconds, and the time of the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moment {
    /// How the run begins.
    pub setup: Setup,
    /// What is done to the cluster, in chronological order. Some actions may come after `at`.
    pub actions: Vec<TimedAction>,
    /// The time of the moment.
    pub at: Time,
}

impl Display for Moment {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let lesson = self.setup.lesson.as_deref().unwrap_or_default();
        write!(f, "{}~{}~{lesson}", self.setup.replicas, self.setup.seed)?;
        for TimedAction { at, action } in &self.actions {
            write!(f, "~{at}.{action}")?;
        }
        write!(f, "~@{}", self.at)
    }
}

/// A run ends after an hour. This keeps a corrupt link from freezing the page.
pub const MAX_RUN: Time = 3_600_000_000;

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Moment, String> {
        let (run, at) =
            text.rsplit_once("~@").ok_or("it does not end with a time, so it may be cut off")?;
        let mut parts = run.split('~');
        let replicas = parse(parts.next())?;
        let seed = parse(parts.next())?;
        let lesson = parts.next().filter(|name| !name.is_empty()).map(String::from);
        if !(3..=7).contains(&replicas) {
            return Err(format!("there can be 3 to 7 replicas, not {replicas}"));
        }
        let setup = Setup { replicas, seed, lesson };
        let mut moment = Moment { setup, actions: Vec::new(), at: parse(Some(at))? };
        for part in parts {
            let (at, action) = part.split_once('.').ok_or("an action has no time")?;
            let at = parse(Some(at))?;
            if moment.actions.last().is_some_and(|last| at <= last.at) {
                return Err("the actions are not in the order of time".into());
            }
            moment.actions.push(TimedAction { at, action: action.parse()? });
        }
        let last_action = moment.actions.last().map_or(0, |action| action.at);
        if moment.at.max(last_action) > MAX_RUN {
            return Err("the run is longer than an hour".into());
        }
        Ok(moment)
    }
}
