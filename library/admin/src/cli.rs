//! Parses a command line, and prints the result.

use crate::display::Report;
use crate::offline::{self, is_dash};
use crate::online::Client;
use crate::protocol::Action;
use crate::signals::delete_scratch_on_signal;
use crate::text::escape_lines;
use clap::{CommandFactory, Parser, Subcommand};
use little_raft_cluster::backup::Recovery;
use little_raft_cluster::{Store, StoreResult};
use serde_json::json;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// Shows and changes the replicas of this machine.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// The host's data directory
    #[arg(long, env = "RAFT_DATA", global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Only acts on this group [default: all]
    #[arg(long, global = true, value_name = "NAME")]
    group: Option<String>,
    /// Prints the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Creates the cluster. Run this once, at one of the seeds, while all seeds are waiting
    Bootstrap {
        /// Starts with the data of this backup. Keep the old nodes off
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
    },
    /// Shows what this replica and each member are doing
    Status,
    /// Fails unless this replica is serving (a readiness probe)
    Health {
        /// Only fails if the replica is stuck or has stopped (a liveness probe)
        #[arg(long)]
        live: bool,
    },
    /// Waits until all voters are serving and have been compared, so that it is safe to take one
    /// voter down
    Wait {
        /// How long to wait before failing
        seconds: u64,
    },
    /// Adds a voter. The new voter replaces a member that had the same address or the same
    /// directory
    AddVoter { address: String },
    /// Adds a member that serves calls, but has no vote
    AddLearner { address: String },
    /// Turns a voter into a learner
    Demote { address: String },
    /// Removes a voter or a learner
    Remove { address: String },
    /// Transfers the leadership. The new leader stays in place until the next election, if it stays
    /// healthy
    MakeLeader { address: String },
    /// Compares the data of all members now, and fails unless they agree
    Check,
    /// Replaces this replica's data with that of a healthy member, after this replica has diverged
    ReplaceData,
    /// Lets an obsolete group serve again. First stop the restored group that replaced it
    KeepGroup,
    /// Writes the state of a group to a file on this machine, or with `-` to standard output
    Backup {
        file: PathBuf,
        /// Replaces the file even if it is the backup of another group
        #[arg(long)]
        overwrite: bool,
    },
    /// Prepares an empty directory, so that its next start bootstraps the group from a backup
    ///
    /// Do this for every initial member, with the same backup, and keep the old replicas off.
    /// With `-`, the backup is read from standard input.
    Restore { file: PathBuf },
    /// Writes a backup from the directories of stopped replicas
    ///
    /// With the directories of a quorum, the backup has every write that was ever acknowledged. If
    /// the program implements `Store` itself, this may modify the store of one directory, so work
    /// on copies.
    Recover {
        /// The backup to write
        file: PathBuf,
        /// All directories that are left
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Recovers without a quorum, and loses the writes that only reached the other replicas
        #[arg(long)]
        accept_loss: bool,
        /// Leaves out the command that kills every replica, and all later commands
        #[arg(long)]
        before_fatal_command: bool,
        /// Uses the state in this one of the directories, even if it has diverged, is in dispute,
        /// or misses an agreed digest. That state may contradict answers that clients have received
        #[arg(long, value_name = "DIR")]
        use_state_of: Option<PathBuf>,
        /// Replaces the file even if it is the backup of another group
        #[arg(long)]
        overwrite: bool,
    },
    /// Verifies a backup or the directory of a stopped host, without changing it
    Inspect { path: PathBuf },
}

/// The commands and options that [`run`] understands. Add your own, so that one `--help` has them
/// all.
pub fn command() -> clap::Command {
    Arguments::command()
}

/// Carries out an operator's command, and prints its result. `arguments` begins with the program's
/// name, as [`std::env::args`] does. Return the exit code from `main`.
///
/// `open` gets a host's directory, and returns the store that goes with it. For a
/// [`State`](little_raft_cluster::State), any value will do. The command `recover` changes the
/// store, so return a copy if the replica should be able to run again. The command `restore` passes
/// an empty, temporary directory, and tests the backup on the new store that you create there.
///
/// If Ctrl-C or SIGTERM ends the command, we first delete our temporary copies of the data.
pub fn run<S: Store>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    open: impl FnMut(&Path) -> StoreResult<S>,
) -> ExitCode {
    if let Err(error) = delete_scratch_on_signal() {
        log::warn!("Ctrl-C may leave temporary files behind: {error}");
    }
    run_to(arguments, open, &mut io::stdout(), &mut io::stderr())
}

/// Like [`run`], but writes results to `out` and errors to `errors`. With `--json`, an error is a
/// result of the form `{"error": "..."}`. This function leaves signals alone.
pub fn run_to<S: Store>(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    open: impl FnMut(&Path) -> StoreResult<S>, out: &mut dyn Write, errors: &mut dyn Write,
) -> ExitCode {
    let arguments = match Arguments::try_parse_from(arguments.into_iter().map(Into::into)) {
        Ok(arguments) => arguments,
        Err(help) if !help.use_stderr() => return print(out, help, 0),
        Err(error) => return print(errors, error, 2),
    };
    let result = carry_out(&arguments, open, out);
    let is_out_taken = matches!(&arguments.command, Command::Backup { file, .. } if is_dash(file));
    let out: &mut dyn Write = if is_out_taken { &mut *errors } else { out };
    match (result, arguments.json) {
        (Ok(report), false) => print(out, report.text, (!report.is_success).into()),
        (Ok(report), true) => print(out, report.json, (!report.is_success).into()),
        (Err(error), false) => print(errors, escape_lines(format!("error: {error}").lines()), 1),
        (Err(error), true) => print(out, json!({ "error": error.to_string() }), 1),
    }
}

fn print(to: &mut dyn Write, text: impl ToString, code: u8) -> ExitCode {
    // A reader that has seen enough, such as `head`, does not make the command fail.
    let _ = writeln!(to, "{}", text.to_string().trim_end());
    code.into()
}

fn carry_out<S: Store>(
    arguments: &Arguments, open: impl FnMut(&Path) -> StoreResult<S>, out: &mut dyn Write,
) -> StoreResult<Report> {
    let group = arguments.group.as_deref();
    let dir = || arguments.data.as_deref().ok_or("name the host's directory with --data");
    let client = || dir().map(|dir| Client { dir, group });
    let change = |action: fn(String) -> Action, address: &String, outcome| {
        client()?.change(&action(address.clone()), address, outcome)
    };
    match &arguments.command {
        Command::Bootstrap { from } => client()?.bootstrap(from.as_deref()),
        Command::Status => client()?.status(),
        Command::Health { live } => client()?.health(*live),
        Command::Wait { seconds } => client()?.wait(Duration::from_secs(*seconds)),
        Command::AddVoter { address } => client()?.add_voter(address),
        Command::AddLearner { address } => change(Action::AddLearner, address, "is a member"),
        Command::Demote { address } => change(Action::Demote, address, "is a learner"),
        Command::Remove { address } => change(Action::Remove, address, "is no longer a member"),
        Command::MakeLeader { address } => change(Action::MakeLeader, address, "is the leader"),
        Command::Check => client()?.check(),
        Command::ReplaceData => client()?.replace_data(),
        Command::KeepGroup => client()?.keep_group(),
        Command::Backup { file, .. } if is_dash(file) => client()?.stream_backup(out),
        Command::Backup { file, overwrite } => client()?.backup(file, *overwrite),
        Command::Restore { file } => {
            offline::restore(dir()?, group.ok_or("name the group with --group")?, file, open)
        }
        Command::Recover {
            file,
            dirs,
            accept_loss,
            before_fatal_command,
            use_state_of,
            overwrite,
        } => {
            let mut recovery = Recovery::from_quorum();
            if *accept_loss {
                recovery = Recovery::accepting_loss();
            }
            if *before_fatal_command {
                recovery = recovery.before_fatal_command();
            }
            if let Some(dir) = use_state_of {
                recovery = recovery.with_state_of(dir);
            }
            offline::recover(dirs, group, file, *overwrite, recovery, open)
        }
        Command::Inspect { path } => offline::inspect(path, group),
    }
}
