//! The ledger as a [`Store`]. It does all that the trait allows: it takes its time, fails halfway,
//! becomes durable when it likes, and leaves nonsense on its disk while it loads a snapshot.

use crate::checks::history::{self, CommandID, FOLLOWS_LOG, Summary};
use crate::checks::logs;
use crate::faults::moments::{self, Moment};
use crate::os::dice::{self, chance};
use crate::os::scheduler::{self, MachineID, check, count, is_alive, machine};
use crate::scenario::{DATA, GroupID, Kind, Situation, group_name, is_stormy, scenario};
use crate::workload::ledger::{APPLY_PANICS_ON, Item, Ledger, New, NewCommand, Release, dawdle};
use crate::workload::ledger::{WORKS_IN_COMMITS, hang_if_chosen};
use little_raft_cluster::backup::{self, Recovered, Recovery, recover};
use little_raft_cluster::storage::write_atomically;
use little_raft_cluster::store::{create_dir, outdated};
use little_raft_cluster::{Batch, Position, SnapshotWriter, State, Store, StoreResult};
use little_raft_codec::structure::{mix, mix_bytes};
use little_raft_codec::{decode, encode};
use little_raft_system::files;
use little_raft_testkit::engine::preempt_within;
use std::cell::Cell;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Calls a function that is generic over [`Release`], for the type that this run uses.
macro_rules! for_release {
    ($is_new:expr, $($function:ident)::+($($argument:expr),*)) => {
        match ($crate::scenario::scenario().kind, $is_new) {
            ($crate::scenario::Kind::State, true) => {
                $($function)::+::<$crate::workload::ledger::New>($($argument),*)
            }
            ($crate::scenario::Kind::State, false) => {
                $($function)::+::<$crate::workload::ledger::Old>($($argument),*)
            }
            _ => $($function)::+::<$crate::workload::database::Database>($($argument),*),
        }
    };
}

pub(crate) use for_release;

thread_local! {
    /// The old release cannot read the commands before this one.
    pub(crate) static RETIRED_BEFORE: Cell<Option<CommandID>> = const { Cell::new(None) };
    /// The machine on which the next commit of several commands fails.
    pub(crate) static COMMIT_FAILS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// How long each commit takes, apart from its fsyncs.
    pub(crate) static COMMIT_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

pub(crate) struct Database {
    pub(crate) group: GroupID,
    state: New,
    position: Option<Position>,
    /// `None` if it leaves the disk alone.
    file: Option<PathBuf>,
    /// Once it has opened its file, it does not notice if that is deleted.
    is_open: bool,
    /// The old release knows nothing of bonuses.
    is_new: bool,
}

/// It lies beside the host's directory, so a store outlives the loss of its group's directory.
pub(crate) fn store_dir(host_dir: &Path, group: GroupID) -> PathBuf {
    host_dir.with_extension("stores").join(group_name(group))
}

fn is_within_entry(position: Position) -> bool {
    !position.to_bytes().ends_with(&[0; 8])
}

impl Database {
    fn in_memory(ledger: Ledger, is_new: bool) -> Database {
        let group = ledger.group;
        Database {
            group,
            state: New::with(ledger),
            position: None,
            file: None,
            is_open: false,
            is_new,
        }
    }

    /// Takes over what a file has, if there is one.
    fn load(&mut self, file: &Path) -> io::Result<()> {
        let content = match files().read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result?,
        };
        let (encoded, _) = content
            .split_last_chunk()
            .filter(|(encoded, hash)| mix_bytes(encoded) == u64::from_le_bytes(**hash))
            .ok_or(ErrorKind::InvalidData)?;
        (self.state, self.position) = decode(encoded, &[]).map_err(io::Error::other)?;
        self.is_open = true;
        Ok(())
    }

    fn save(&mut self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        if self.is_open && files().metadata(file).is_err_and(|it| it.kind() == ErrorKind::NotFound)
        {
            return Ok(());
        }
        let mut content = encode(&(self.state.clone(), self.position)).map_err(io::Error::other)?;
        content.extend(mix_bytes(&content).to_le_bytes());
        create_dir(file.parent().expect("it is in a directory"))?;
        write_atomically(file, |file, _| file.write_all(&content))?;
        self.is_open = true;
        Ok(())
    }

    /// Fails if the nemesis wants it to, and leaves a state that nobody must see.
    fn fail_if_doomed(&mut self) -> io::Result<()> {
        if APPLY_PANICS_ON.get() != Some(machine()) || !is_stormy() {
            return Ok(());
        }
        APPLY_PANICS_ON.set(None);
        count("failures of a store");
        scheduler::with_process(scheduler::process(), |process| process.errors += 1);
        self.state = New::with(Ledger::wrong(self.group));
        // A reader waits for our lock, and gets its chance as soon as the library lets go of it.
        moments::report(Moment::StoreFails, self.group);
        scheduler::sleep(Duration::from_millis(1));
        preempt_within(2, dice::up_to(scenario().config.heartbeat_interval));
        Err(io::Error::other("the store has failed"))
    }

    fn execute(&mut self, command: NewCommand) -> StoreResult<Summary> {
        if !self.is_new && !matches!(command, NewCommand::Add { bonus: 0, .. }) {
            return Err(outdated("it has a bonus"));
        }
        let (NewCommand::Add { item, .. } | NewCommand::Reward { item }) = &command;
        let is_retired = !self.is_new && Some(item.id) < RETIRED_BEFORE.get();
        if is_retired && scenario().machines().contains(&machine()) {
            return Err(outdated("it is retired"));
        }
        self.fail_if_doomed()?;
        Ok(State::apply(&mut self.state, command))
    }

    fn commit(&mut self, position: Position) -> StoreResult<()> {
        // Only for this moment does a group exist whose store still has the position of a backup.
        let is_joining =
            self.position.is_some_and(|it| !it.is_in_group()) && position.is_in_group();
        if is_joining && is_alive() && scenario().machines().contains(&machine()) {
            moments::report(Moment::StoreJoins, self.group);
        }
        if !COMMIT_TIME.get().is_zero() {
            scheduler::sleep(COMMIT_TIME.get());
        }
        self.position = Some(position);
        if is_within_entry(position) && is_alive() && scenario().machines().contains(&machine()) {
            self.save()?;
            moments::report(Moment::StoreSplitsEntry, self.group);
        }
        // A store that keeps waiting for such a slow disk cannot keep up, whatever the library does.
        let may_save = scenario().situation != Some(Situation::SlowFollower);
        if may_save && chance(0.1) { Ok(self.save()?) } else { Ok(()) }
    }
}

impl Store for Database {
    type Command = NewCommand;
    type Outcome = Summary;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let before = self.summary().count;
        let mut work = Duration::ZERO;
        let position = batch.for_each(|command, _| {
            let (NewCommand::Add { item, .. } | NewCommand::Reward { item }) = &command;
            work += item.cost();
            self.execute(command)
        })?;
        if WORKS_IN_COMMITS.get() {
            scheduler::sleep(work);
        }
        if COMMIT_FAILS_ON.get() == Some(machine()) && self.summary().count > before + 1 {
            COMMIT_FAILS_ON.set(None);
            scheduler::with_process(scheduler::process(), |process| process.errors += 1);
            return Err("the commit has failed".into());
        }
        self.commit(position)
    }

    fn sync(&mut self) -> StoreResult<()> {
        Ok(self.save()?)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let frozen = self.state.clone();
        // An initial member takes a snapshot of whatever it was given, before it commits anything.
        if self.position.is_some() && is_alive() && scenario().machines().contains(&machine()) {
            history::with(self.group, |history| history.check_state(frozen.summary()));
        }
        Ok(SnapshotWriter::new(move |to| {
            count("snapshots taken by stores");
            dawdle();
            Ok(to.write_all(&encode(&frozen)?)?)
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        count("snapshots loaded by stores");
        hang_if_chosen();
        self.state = New::with(Ledger::wrong(self.group));
        if chance(0.5) {
            self.save()?;
        }
        dawdle();
        self.fail_if_doomed()?;
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let state = decode::<New>(&bytes, &[]);
        check!(state.is_ok(), FOLLOWS_LOG, "a store was given a corrupt snapshot");
        let state = state?;
        if !self.is_new && state.summary().bonuses > 0 {
            return Err(outdated("it has bonuses"));
        }
        self.state = state;
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(if scenario().kind == Kind::DurableStore { self.position } else { None })
    }

    fn files(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.file.clone())
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        dawdle();
        Ok(Some(mix(self.state.summary().hash, self.state.rotten_on().unwrap_or(0) as u64)))
    }
}

impl Release for Database {
    fn open(ledger: Ledger, is_new: bool) -> io::Result<Database> {
        let mut database = Database::in_memory(ledger, is_new);
        if scenario().kind == Kind::DurableStore {
            let file = store_dir(Path::new(DATA), database.group).join("data");
            database.load(&file)?;
            database.file = Some(file);
            let count = database.summary().count;
            logs::with(database.group, |logs| logs.in_store.insert(machine(), count));
            let is_within_entry = database.position.is_some_and(is_within_entry);
            logs::with(database.group, |logs| {
                logs.begins_within_entry.insert(machine(), is_within_entry)
            });
        }
        Ok(database)
    }

    fn command(item: Item, bonus: u64) -> NewCommand {
        New::command(item, bonus)
    }

    fn summary(&self) -> Summary {
        self.state.summary()
    }

    fn is_rotten(&self) -> bool {
        self.state.is_rotten()
    }

    fn read_backup(file: &str, group: GroupID, is_new: bool) -> io::Result<Database> {
        let mut database = Database::in_memory(Ledger::wrong(group), is_new);
        backup::restore(file, &mut database).map(|()| database)
    }

    fn recover(
        dirs: &[String], group: GroupID, recovery: Recovery, is_new: bool,
    ) -> io::Result<Recovered<Database>> {
        let open = |dir: &Path| {
            let mut database = Database::in_memory(Ledger::wrong(group), is_new);
            database.load(&store_dir(dir, group).join("data"))?;
            Ok(database)
        };
        recover(dirs, &group_name(group), recovery, open)
    }
}
