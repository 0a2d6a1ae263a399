//! The database as a `Durable` state: its file, its checkpoints, its migrations, and its copies.
//! The free functions here are what `durable!` forwards to.
//!
//! A copy is never made of SQL text. A dump would create indexes and triggers in
//! another order, which changes the order in which they fire, and it would lose the rowids.

use crate::database::{Database, Place, Program};
use crate::error::disk_failure;
use crate::error::is_of_machine;
use crate::extensions::{Extend, Extensions};
use crate::functions::Inputs;
use crate::redo::{self, Step};
use crate::rules::Author;
use crate::sandbox::Sandbox;
use crate::{acceptance, digest, json_indexes, native, schema, space, vacuum, wal};
use little_raft_methods::StoreResult;
use little_raft_methods::macros::{
    Records, SCRATCH_PREFIX, WriteSnapshot, check_room, migration_target, open_patiently,
};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const FILE: &str = "db.sqlite";
const LOG_FILE: &str = "db.sqlite-wal";
const INDEX_FILE: &str = "db.sqlite-shm";
/// We fsync a copy after this many bytes, so that one large fsync does not hold up the log's
/// fsyncs.
const STEP_BYTES: i32 = 4 << 20;

/// The oldest SQLite that we test, which is the one in rusqlite 0.42.
const OLDEST_SQLITE: i32 = 3_054_001;

/// `FULL` makes a commit durable before it returns. A cache of 32 MB holds what a busy second
/// changes, so that no page is written twice, and a log that a large migration has inflated shrinks
/// back to 64 MB. `wal.rs` explains why we turn off the automatic checkpoint. `secure_delete`
/// overwrites most of what is deleted, where that costs no extra write.
const SETTINGS: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA wal_autocheckpoint = 0;
    PRAGMA secure_delete = FAST;
    PRAGMA cache_size = -32768;
    PRAGMA journal_size_limit = 67108864;";

/// The newest format version of our own tables. [`CREATE_OWN_TABLES`] makes those of version 1, and
/// version 2 adds the marks of the feeds, and a limit for large rows.
const FORMAT: u32 = 2;

/// The version of the rules that adds `numbering.rs`, `sizes.rs` and the check in `replace.rs`.
const RULES: u32 = 3;

/// `little_raft_scratch` is always empty. `keeping_counters` uses it to restore `changes()`.
///
/// `little_raft_keys` must not be `WITHOUT ROWID`. In such a table, SQLite reads a whole row to
/// compare its name, so one key with a large result would slow down all others.
const CREATE_OWN_TABLES: &str = "
    CREATE TABLE little_raft_records (key BLOB PRIMARY KEY, value BLOB NOT NULL);
    CREATE TABLE little_raft_keys (
        name BLOB PRIMARY KEY, expires_at INTEGER NOT NULL, value BLOB NOT NULL);
    CREATE INDEX little_raft_keys_by_expiry ON little_raft_keys (expires_at);
    CREATE TABLE little_raft_migrations (version INTEGER PRIMARY KEY, sql TEXT NOT NULL);
    CREATE TABLE little_raft_state (
        format INTEGER NOT NULL, engine TEXT NOT NULL, draws INTEGER NOT NULL,
        is_certified INTEGER NOT NULL);
    CREATE TABLE little_raft_scratch (unused);
    INSERT INTO little_raft_state VALUES (1, '', 0, 0);";

const DROP_OWN_TABLES: &str = "
    DROP TABLE IF EXISTS little_raft_records;
    DROP TABLE IF EXISTS little_raft_keys;
    DROP TABLE IF EXISTS little_raft_limits;
    DROP TABLE IF EXISTS little_raft_marks;
    DROP TABLE IF EXISTS little_raft_migrations;
    DROP TABLE IF EXISTS little_raft_state;
    DROP TABLE IF EXISTS little_raft_scratch;";

type Migrations = &'static [&'static str];

impl Database {
    /// A database in memory on which all these migrations have run, to test your methods without a
    /// cluster. Each call is a transaction here too.
    ///
    /// ```
    /// # use little_raft_sqlite::Database;
    /// # struct Notes { db: Database }
    /// # const MIGRATIONS: &[&str] = &["CREATE TABLE notes (text)"];
    /// let notes = Notes { db: Database::in_memory(MIGRATIONS)? };
    /// # Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
    /// ```
    ///
    /// # Errors
    /// If a migration fails.
    pub fn in_memory(migrations: &'static [&'static str]) -> StoreResult<Database> {
        Database::in_memory_with(migrations, |_| Ok(()))
    }

    /// Like [`in_memory`](Self::in_memory), for a program that has [`Extensions`].
    ///
    /// # Errors
    /// If `extend` or a migration fails.
    pub fn in_memory_with(
        migrations: &'static [&'static str], extend: Extend,
    ) -> StoreResult<Database> {
        Database::in_memory_at(Program { migrations, extend }, migrations.len() as u32)
    }

    fn in_memory_at(program: Program, target: u32) -> StoreResult<Database> {
        let mut database = Database::connect(Place::Memory, program)?;
        database.create()?;
        raise_rules(&mut database, RULES)?;
        for version in 2..=target {
            migrate(&mut database, version)?;
        }
        checkpoint(&mut database, &Records::new())?;
        Ok(database)
    }

    fn connect(place: Place, program: Program) -> StoreResult<Database> {
        if rusqlite::version_number() < OLDEST_SQLITE {
            let version = rusqlite::version();
            return Err(format!(
                "SQLite {version} is too old: use the SQLite that is bundled with rusqlite"
            )
            .into());
        }
        let path = match &place {
            Place::Directory(dir) => dir.join(FILE),
            Place::Memory | Place::View => ":memory:".into(),
        };
        let mut sandbox = Sandbox::new(native::open(&path, OpenFlags::default())?)?;
        let local_time =
            |it: &Connection| it.query_row("SELECT time('now', 'localtime')", [], |_| Ok(()));
        if sandbox.run_as(Author::Method, local_time).is_ok() {
            return Err(
                "SQL can see this machine's time zone: build SQLite without SQLITE_UNTESTABLE"
                    .into(),
            );
        }
        // This has to come before the first page is written.
        space::enable_shrinking(&sandbox.connection)?;
        if let Place::Directory(dir) = &place {
            let file = open_patiently(|| File::options().write(true).open(dir.join(FILE)))?;
            sandbox.file = Some(Arc::new(file));
        }
        sandbox.connection.execute_batch(SETTINGS)?;
        if let Place::Directory(dir) = &place {
            // The previous process may have been killed in the middle of a migration.
            wal::trim(&sandbox.connection, &dir.join(LOG_FILE))?;
        }
        sandbox.connection.execute_batch("BEGIN IMMEDIATE")?;
        Ok(Database::new(sandbox, place, program, 0)?)
    }

    fn has_own_tables(&self) -> rusqlite::Result<bool> {
        self.sandbox.connection.table_exists(None, "little_raft_state")
    }

    /// Turns an empty database into one of version 1.
    fn create(&mut self) -> StoreResult<()> {
        self.sandbox.connection.execute_batch(CREATE_OWN_TABLES)?;
        // Each node runs migration 1 by itself, before there is a cluster time, so the clock says
        // 1970.
        self.run_migration(1, Inputs::default())?;
        if self.draws > 0 {
            return Err(
                "migration 1 generates random numbers, which would be the same in every cluster, \
                because it runs before there is one. Put an empty migration in front of it"
                    .into(),
            );
        }
        // Migration 1 can never be edited once a cluster has run it, so we cannot refuse its
        // statements under newer rules. But we can refuse a database that it has actually
        // corrupted, unless there are later migrations, which may repair the damage.
        if self.program.migrations.len() == 1 {
            find_damage(&self.sandbox.connection).map_err(|error| {
                format!(
                    "migration 1 leaves the database damaged: {error}. If an UPDATE replaces a row, \
                     delete that row first. If a cluster has run it, add a migration with REINDEX"
                )
            })?;
        }
        Ok(())
    }

    /// Begins to use a database that this node or another node has written.
    fn resume(&mut self) -> StoreResult<()> {
        self.check_format()?;
        self.check_migrations()?;
        self.sandbox.reload_schema()?;
        self.sandbox.reload_rules()?;
        let connection = &self.sandbox.connection;
        let query = "SELECT engine, draws FROM little_raft_state";
        let (written_by, draws): (String, u64) =
            connection.query_row(query, [], |row| row.try_into())?;
        self.draws = draws;
        acceptance::check_still_usable(&self.sandbox)?;
        // We only warn about a faulty JSON index here. An earlier release may have accepted it, and
        // the node must still be able to start.
        if let Err(error) = json_indexes::check(connection) {
            log::warn!("{error}");
        }
        if written_by != engine() {
            // An index on `round(price, 2)` holds what the other version computed. If our version
            // rounds differently, it misses rows, or reports the file as corrupt.
            log::info!("rebuilding all indexes, because {written_by} wrote them");
            connection.execute_batch("REINDEX")?;
        }
        Ok(())
    }

    fn check_format(&self) -> StoreResult<()> {
        let query = "SELECT format FROM little_raft_state";
        let format: u32 = self.sandbox.connection.query_row(query, [], |row| row.get(0))?;
        if !(1..=FORMAT).contains(&format) {
            return Err(format!(
                "the database has format version {format}, but this release of little_raft_sqlite \
                 only reads up to {FORMAT}. Run the release that wrote it, or a later release"
            )
            .into());
        }
        Ok(())
    }

    /// Fails if the text of a migration in the program differs from the text that ran. The node
    /// would notice the edit from the checksums, but could not show the old text.
    fn check_migrations(&self) -> StoreResult<()> {
        let query = "SELECT sql FROM little_raft_migrations ORDER BY version";
        let mut statement = self.sandbox.connection.prepare(query)?;
        let applied = statement.query_map([], |row| row.get::<_, String>(0))?;
        for (index, (applied, listed)) in applied.zip(self.program.migrations).enumerate() {
            let applied = applied?;
            if applied != *listed {
                return Err(format!(
                    "migration {} was edited after it ran. Put the change into a new migration, \
                     and restore this one, including its white space, to: {applied}",
                    index + 1
                )
                .into());
            }
        }
        Ok(())
    }

    fn run_migration(&mut self, version: u32, inputs: Inputs) -> StoreResult<()> {
        let sql =
            version.checked_sub(1).and_then(|index| self.program.migrations.get(index as usize));
        let sql = sql.ok_or_else(|| format!("the program has no migration {version}"))?;
        let is_final =
            version == migration_target().unwrap_or(self.program.migrations.len() as u32);
        let step =
            Step::Migrate { version, sql, rust_steps: self.rust_steps.clone(), is_final, inputs };
        self.sandbox.disk_failure.take();
        step.run(&self.sandbox).map_err(|error| -> Box<dyn std::error::Error + Send + Sync> {
            let text = format!("migration {version}: {error}");
            // Only an `io::Error` tells the node that its data is not to blame.
            match error.downcast_ref().map_or(self.sandbox.disk_failure.take(), disk_failure) {
                Some(kind) => io::Error::new(kind, text).into(),
                None => text.into(),
            }
        })?;
        self.draws = self.sandbox.inputs().draws;
        self.steps.get_mut().push(step);
        Ok(())
    }

    fn dir(&self) -> StoreResult<&PathBuf> {
        match &self.place {
            Place::Directory(dir) => Ok(dir),
            Place::View | Place::Memory => Err("this database has no file of its own".into()),
        }
    }

    /// Closes the database, lets `write` create a new file in its place, and opens the new file.
    fn replace_file(&mut self, write: impl FnOnce(&Path) -> StoreResult<()>) -> StoreResult<()> {
        let dir = self.dir()?.clone();
        *self = Database::connect(Place::Memory, self.program)?;
        // SQLite normally deletes its own log when we close the database, but silently keeps it
        // after a disk error. It would then apply the old database's pages to the new one.
        for suffix in ["", "-wal", "-shm", "-journal"] {
            match fs::remove_file(dir.join(format!("{FILE}{suffix}"))) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        write(&dir.join(FILE))?;
        *self = Database::connect(Place::Directory(dir), self.program)?;
        Ok(())
    }

    /// A second connection that keeps seeing the last checkpoint, whatever the main connection does
    /// next.
    fn snapshot(&self) -> StoreResult<Database> {
        if has_lost_a_file(self) {
            return Err(
                "a file of the database was deleted: run `wait`, and then restart this node".into(),
            );
        }
        // If file descriptors run out, we fail at once. The node can do without a view, whereas
        // waiting for a descriptor would hold up its writes.
        let sandbox = native::without_waiting_for_descriptors(|| -> StoreResult<_> {
            let mut sandbox = Sandbox::new(open_read_only(&self.dir()?.join(FILE))?)?;
            sandbox.file.clone_from(&self.sandbox.file);
            sandbox.connection.execute_batch("BEGIN")?;
            // A transaction takes its snapshot at its first read, not at `BEGIN`.
            sandbox.connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
            Ok(sandbox)
        })?;
        Ok(Database::new(sandbox, Place::View, self.program, self.draws)?)
    }
}

/// SQLite deletes its log when it closes a database, and we put an empty one back. An operator may
/// copy this directory over an earlier copy. If the earlier copy's log survived, SQLite would apply
/// its old pages to the newer database.
impl Drop for Place {
    fn drop(&mut self) {
        if let Place::Directory(dir) = self {
            let _ = create_private(&dir.join(LOG_FILE));
        }
    }
}

/// Creates a file that only its owner can read. Fails if it exists.
fn create_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(path)
}

fn open_read_only(file: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    native::open(file, flags)
}

fn pragma(connection: &Connection, name: &str) -> rusqlite::Result<i64> {
    connection.pragma_query_value(None, name, |row| row.get(0))
}

/// Copies a database in steps, and calls `between_steps` after all but the last. `from` must be in
/// a transaction, or each write to it would restart the copy.
fn copy_pages(
    from: &Connection, to: &mut Connection, between_steps: impl Fn() -> io::Result<()>,
) -> StoreResult<()> {
    let page_size: i32 = from.pragma_query_value(None, "page_size", |row| row.get(0))?;
    let backup = Backup::new(from, to)?;
    loop {
        match backup.step(STEP_BYTES / page_size)? {
            StepResult::Done => return Ok(()),
            StepResult::More => between_steps()?,
            _ => return Err("another program has locked the database".into()),
        }
    }
}

/// Like [`open_with`], for a database that belongs to no cluster. It need not wait for other
/// members to upgrade, so it follows the newest rules.
pub fn open(dir: &Path, migrations: Migrations) -> StoreResult<Database> {
    let mut database = open_with(dir, migrations, |_| Ok(()))?;
    raise_rules(&mut database, RULES)?;
    checkpoint(&mut database, &Records::new())?;
    Ok(database)
}

/// Opens a replica's database in this directory, or creates it with the first migration.
pub fn open_with(dir: &Path, migrations: Migrations, extend: Extend) -> StoreResult<Database> {
    wal::rewrite(&dir.join(LOG_FILE))?;
    wal::sync(&dir.join(FILE))?;
    wal::invalidate_index(&dir.join(INDEX_FILE))?;
    let mut database =
        Database::connect(Place::Directory(dir.into()), Program { migrations, extend })?;
    match database.has_own_tables()? {
        true => database.resume()?,
        false => database.create()?,
    }
    checkpoint(&mut database, &Records::new())?;
    Ok(database)
}

/// See `Durable::records`.
pub fn records(database: &Database) -> StoreResult<Records> {
    let query = "SELECT key, value FROM little_raft_records";
    let mut statement = database.sandbox.connection.prepare(query)?;
    let records = statement.query_map([], |row| row.try_into())?;
    Ok(records.collect::<rusqlite::Result<_>>()?)
}

/// Commits the open transaction together with the node's records, and begins the next.
pub fn checkpoint(database: &mut Database, records: &Records) -> StoreResult<()> {
    database.restore_transaction()?;
    let sandbox = &database.sandbox;
    for record in records {
        sandbox.execute_own("REPLACE INTO little_raft_records VALUES (?, ?)", record)?;
    }
    sandbox.numbering.borrow_mut().checkpoint(&sandbox.connection)?;
    let update = "UPDATE little_raft_state SET engine = ?, draws = ?";
    sandbox.execute_own(update, (engine(), database.draws))?;
    sandbox.reset_deferred_keys()?;
    sandbox.connection.execute_batch("COMMIT")?;
    database.steps.get_mut().clear();
    database.saved_changes = sandbox.connection.total_changes();
    wal::backfill_if_due(sandbox)?;
    sandbox.connection.execute_batch("BEGIN IMMEDIATE")?;
    Ok(())
}

/// The snapshot is a compacted SQLite file. `VACUUM INTO` cannot run in the transaction that keeps
/// a view at its checkpoint, so the pages take a detour through a temporary copy.
pub fn snapshot(database: &Database) -> StoreResult<WriteSnapshot> {
    if has_lost_a_file(database) {
        return rescue(database);
    }
    let view = database.snapshot()?;
    let dir = database.dir()?.clone();
    Ok(Box::new(move |to| {
        check_structure(&view.sandbox.connection).map_err(|reason| {
            format!(
                "this node's database is damaged or unreadable ({reason}): see \"A damaged \
                 database\" in the documentation of little_raft_sqlite"
            )
        })?;
        let copy = TemporaryCopy::of(&view, &dir)?;
        // SQLite's log cannot start over while a view is open.
        drop(view);
        copy.write_compacted(to)
    }))
}

/// Takes a snapshot after a file of the database was deleted. Only our own connection can still
/// read the data, so writes have to wait while we copy it. This function runs right after a
/// checkpoint, so the open transaction is empty.
fn rescue(database: &Database) -> StoreResult<WriteSnapshot> {
    let dir = database.dir()?;
    fs::create_dir_all(dir)?;
    database.restore_transaction()?;
    let connection = &database.sandbox.connection;
    connection.execute_batch("COMMIT")?;
    let copy = TemporaryCopy::of(database, dir);
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let copy = copy?;
    Ok(Box::new(move |to| copy.write_compacted(to)))
}

/// A temporary copy of the database. Its files need not be durable, but only an fsync reports pages
/// that the disk has lost. We would otherwise read back garbage, and the node would give it a valid
/// checksum.
struct TemporaryCopy {
    dir: TempDir,
    extend: Extend,
}

impl TemporaryCopy {
    /// The copy goes beside the database's directory, because a restore may delete that directory
    /// meanwhile.
    fn of(database: &Database, beside: &Path) -> StoreResult<TemporaryCopy> {
        let parent = beside.parent().unwrap_or(beside);
        let dir = tempfile::Builder::new().prefix(SCRATCH_PREFIX).tempdir_in(parent)?;
        let path = dir.path().join(FILE);
        let file = create_private(&path)?;
        let mut copy = Connection::open(&path)?;
        copy.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
        copy_pages(&database.sandbox.connection, &mut copy, || end_step(&file, &path))?;
        file.sync_data()?;
        Ok(TemporaryCopy { dir, extend: database.program.extend })
    }

    fn write_compacted(self, to: &mut dyn Write) -> StoreResult<()> {
        let source = self.dir.path().join(FILE);
        let mut copy = Sandbox::new(native::open(&source, OpenFlags::default())?)?;
        Extensions::install(&copy.connection, self.extend)?;
        copy.connection.execute_batch("PRAGMA synchronous = OFF")?;

        let target = self.dir.path().join("compacted.sqlite");
        let file = create_private(&target)?;
        let failure = write_in_steps(&mut copy.connection, file.try_clone()?, target.clone())?;
        let result = vacuum::compact(&copy, &target);
        if let Ok(error) = failure.try_recv() {
            return Err(error.into());
        }
        result?;
        drop(copy);
        fs::remove_file(source)?;
        file.sync_data()?;
        io::copy(&mut BufReader::with_capacity(256 << 10, File::open(target)?), to)?;
        Ok(())
    }
}

fn end_step(file: &File, path: &Path) -> io::Result<()> {
    file.sync_data()?;
    check_room(path)
}

/// Calls `end_step` whenever the connection has added `STEP_BYTES` to `file`. If `end_step` fails,
/// SQLite is interrupted, and the channel has the reason.
fn write_in_steps(
    connection: &mut Connection, file: File, path: PathBuf,
) -> rusqlite::Result<Receiver<io::Error>> {
    /// About two rows, which may be huge.
    const INSTRUCTIONS: i32 = 10;
    /// With small rows, it would take too long to look at the file each time.
    const PAUSE: Duration = Duration::from_millis(1);
    let (send_failure, failure) = channel();
    let mut synced = 0;
    let mut looked_at = Instant::now();
    let mut step = move || {
        if looked_at.elapsed() < PAUSE {
            return Ok(());
        }
        looked_at = Instant::now();
        let length = file.metadata()?.len();
        if length < synced + STEP_BYTES as u64 {
            return Ok(());
        }
        synced = length;
        end_step(&file, &path)
    };
    let should_interrupt = move || step().map_err(|error| send_failure.send(error)).is_err();
    connection.progress_handler(INSTRUCTIONS, Some(should_interrupt))?;
    Ok(failure)
}

/// See `Durable::files`.
pub fn files(database: &Database) -> Vec<PathBuf> {
    database.dir().map(|dir| vec![dir.join(FILE), dir.join(LOG_FILE)]).unwrap_or_default()
}

fn has_lost_a_file(database: &Database) -> bool {
    files(database).iter().any(|file| !file.exists())
}

/// A snapshot may be much smaller than the database's file, but taking one begins with a copy of
/// the whole file.
pub fn size_hint(database: &Database) -> u64 {
    let Ok(dir) = database.dir() else { return 0 };
    dir.join(FILE).metadata().map_or(0, |file| file.len())
}

/// Fails if a page is damaged, or if an index does not match its table. A snapshot would carry that
/// damage to followers and into backups, until a single call could stop a quorum.
fn check_structure(connection: &Connection) -> StoreResult<()> {
    // The check looks each row up in each index. We give it a cache of 64 MB, because with the
    // default of 2 MB, most of those lookups would read a page from the file.
    connection.execute_batch("PRAGMA cache_size = -65536")?;
    find_damage(connection)
}

fn find_damage(connection: &Connection) -> StoreResult<()> {
    /// `integrity_check` also complains about things that plain SQL can cause: values that violate
    /// a constraint, and full-text indexes that were fed the wrong text. Such problems are the same
    /// on all nodes and stop no node, so they must not prevent a backup.
    const TOLERATED: [&str; 5] =
        [" value in ", "CHECK constraint", "imprecise floating-point", "fts5: ", "inverted index"];
    // By default the check stops after 100 complaints, so tolerated ones could hide real damage.
    let mut check = connection.prepare(&format!("PRAGMA integrity_check({})", i32::MAX))?;
    for message in check.query_map([], |row| row.get(0))? {
        let message: String = match message {
            // The check can end early on a sound database too, for example if a migration has added
            // a generated column that cannot be computed for an old row.
            Err(error) if !is_of_machine(&error) => break,
            result => result?,
        };
        if message != "ok" && !TOLERATED.iter().any(|text| message.contains(text)) {
            return Err(message.lines().take(2).collect::<Vec<_>>().join(" ").into());
        }
    }
    Ok(())
}

/// Replaces the database by a snapshot.
pub fn restore(database: &mut Database, from: &mut dyn Read) -> StoreResult<()> {
    database.replace_file(|path| Ok(write_durably(path, from)?))?;
    if !database.has_own_tables()? {
        return Err("it is not the snapshot of a replicated SQLite database".into());
    }
    database.resume()?;
    // These records came along with the pages, and belong to the node that made the snapshot.
    database.sandbox.connection.execute("DELETE FROM little_raft_records", [])?;
    // Commit now. The changes above are not in the redo log, so they would be lost if SQLite rolled
    // the open transaction back.
    checkpoint(database, &Records::new())
}

fn write_durably(path: &Path, from: &mut dyn Read) -> io::Result<()> {
    let mut file = open_patiently(|| create_private(path))?;
    io::copy(from, &mut file)?;
    file.sync_all()
}

/// Runs one migration in the open transaction. After an error, [`roll_back`] must follow.
pub fn migrate(database: &mut Database, version: u32) -> StoreResult<()> {
    database.restore_transaction()?;
    database.run_migration(version, database.inputs_now())
}

/// See `Service::migration_checksums`. Each checksum covers the earlier migrations too. Even white
/// space counts, because SQLite keeps the text of the schema, and quotes it in errors.
pub fn checksums(migrations: Migrations) -> Vec<u32> {
    let mut hasher = crc32fast::Hasher::new();
    let mut checksums = Vec::new();
    for sql in migrations {
        hasher.update(sql.as_bytes());
        hasher.update(b" ");
        checksums.push(hasher.clone().finalize());
    }
    checksums
}

/// Discards everything since the last checkpoint.
pub fn roll_back(database: &mut Database) -> StoreResult<()> {
    let connection = &database.sandbox.connection;
    redo::end_transaction(connection)?;
    if let Place::Directory(dir) = &database.place {
        wal::trim(connection, &dir.join(LOG_FILE))?;
    }
    connection.execute_batch("BEGIN IMMEDIATE")?;
    database.steps.get_mut().clear();
    database.draws =
        connection.query_row("SELECT draws FROM little_raft_state", [], |row| row.get(0))?;
    // The statistics of an `ANALYZE` would survive the rollback.
    database.sandbox.reload_schema()?;
    Ok(database.sandbox.reload_rules()?)
}

/// See `Durable::raise_rules`.
pub fn raise_rules(database: &mut Database, rules: u32) -> StoreResult<()> {
    if rules >= RULES {
        database.restore_transaction()?;
        let step = Step::RaiseRules { inputs: database.inputs_now() };
        step.run(&database.sandbox)?;
        database.steps.get_mut().push(step);
    }
    Ok(())
}

/// A read-only database that stays at the last checkpoint.
pub fn view(database: &Database) -> StoreResult<Database> {
    database.snapshot()
}

/// A hash of all that methods can see.
///
/// SQLite's log grows while this runs on a view. But a node only has one such view at a time, and
/// takes it after a checkpoint, so the log gets the chance to start over between any two digests.
pub fn digest(database: &Database, is_cancelled: &dyn Fn() -> bool) -> StoreResult<u64> {
    database.restore_transaction()?;
    Ok(digest::of(&database.sandbox.connection, is_cancelled)? ^ database.draws)
}

/// Names the version of SQLite, and the options with which it was built.
pub fn engine() -> &'static str {
    static ENGINE: OnceLock<String> = OnceLock::new();
    ENGINE.get_or_init(|| {
        // The options that we leave out describe the compiler and the platform, not the SQL.
        let query = "SELECT sqlite_source_id() || group_concat(compile_options)
            FROM pragma_compile_options
            WHERE compile_options NOT GLOB 'COMPILER=*' AND compile_options NOT GLOB 'MUTEX_*'
                AND compile_options NOT GLOB 'ATOMIC_*' AND compile_options NOT GLOB '*MMAP*'";
        let build = Connection::open_in_memory()
            .and_then(|connection| connection.query_row(query, [], |row| row.get::<_, String>(0)));
        let checksum = crc32fast::hash(build.unwrap_or_default().as_bytes());
        format!("SQLite {} (build {checksum:08x})", rusqlite::version())
    })
}

/// Writes a snapshot to a file, without our own tables.
pub fn unpack(snapshot: &mut dyn Read, file: &Path) -> StoreResult<()> {
    write_durably(file, snapshot)?;
    let connection = native::open(file, OpenFlags::default())?;
    // In WAL mode, even a reader would have to create files beside the database.
    connection.execute_batch("PRAGMA journal_mode = DELETE; PRAGMA secure_delete = ON")?;
    // Nobody is going to shrink this file in steps.
    connection.execute_batch("PRAGMA auto_vacuum = FULL")?;
    Ok(connection.execute_batch(DROP_OWN_TABLES)?)
}

/// Replaces the database with a copy of a plain SQLite database, and returns that database's
/// version.
pub fn adopt(database: &mut Database, file: &Path) -> StoreResult<u32> {
    let Program { migrations, extend } = database.program;
    let source = Sandbox::new(open_read_only(file)?)?;
    Extensions::install(&source.connection, extend)?;
    database.replace_file(|path| copy_compacted(&source, path))?;
    let version = u32::try_from(pragma(&database.sandbox.connection, "user_version")?.max(1))?;
    let Some(applied) = migrations.get(..version as usize) else {
        return Err(format!(
            "the database's user_version is {version}, but the program has no such migration. Set \
             PRAGMA user_version to the number of migrations that the database already has"
        )
        .into());
    };
    let expected = Database::in_memory_at(database.program, version)?;
    let sandbox = &database.sandbox;
    let connection = &sandbox.connection;
    if let Some(missing) = schema::first_missing(&expected.sandbox.connection, connection)? {
        return Err(format!(
            "the database lacks {missing}, which the migrations up to number {version} create. \
             Its PRAGMA user_version must be the number of migrations that it already has, where \
             0 counts as 1"
        )
        .into());
    }
    connection.execute_batch(DROP_OWN_TABLES)?;
    connection.execute_batch(CREATE_OWN_TABLES)?;
    connection.pragma_update(None, "user_version", version)?;
    for (version, sql) in (1..).zip(applied) {
        redo::record_migration(connection, version, sql)?;
    }
    check_foreign_file(sandbox)?;
    let is_final = applied.len() == migrations.len();
    acceptance::certify(sandbox, is_final)?;
    if is_final {
        json_indexes::check(connection)?;
    }
    database.draws = 0;
    checkpoint(database, &Records::new())?;
    Ok(version)
}

/// Copies a database from elsewhere, without what was deleted from it, into a file that shrinks.
/// Unlike a plain `VACUUM`, this keeps the rowids.
fn copy_compacted(source: &Sandbox, path: &Path) -> StoreResult<()> {
    // If the source has no `auto_vacuum`, enabling it only affects the copy. Otherwise, changing
    // the mode would write to the source.
    if pragma(&source.connection, "auto_vacuum")? == 0 {
        space::enable_shrinking(&source.connection)?;
    }
    vacuum::vacuum_into(source, path)
}

/// Holds a database from elsewhere to the rules that our own databases have followed from the
/// start.
fn check_foreign_file(sandbox: &Sandbox) -> StoreResult<()> {
    let connection = &sandbox.connection;
    // Damage in the file would be copied to all nodes, and stop them all at the same call.
    let verdict: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if verdict != "ok" {
        return Err(format!("the database is damaged: {verdict}").into());
    }
    // We do not know which version of SQLite wrote the indexes.
    let reindexed =
        sandbox.run_as(Author::Migration, |connection| connection.execute("REINDEX", []));
    reindexed.map_err(|error| sandbox.explain(&error))?;
    schema::check_rowids(connection)?;
    schema::check_virtual_tables(connection)?;
    acceptance::accept_schema(sandbox)?;
    schema::first_orphan(connection)?.map_or(Ok(()), |violation| Err(violation.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_asks_macos_for_full_fsyncs() {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path(), &[""]).unwrap();
        for name in ["fullfsync", "checkpoint_fullfsync"] {
            assert_eq!(pragma(&database.sandbox.connection, name), Ok(1), "{name}");
        }
    }
}
