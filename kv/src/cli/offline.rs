//! The two commands that work on a node's files: `kv inspect` and `kv recover`.

use crate::cli::failure::Failure;
use crate::cli::output::Output;
use clap::Args;
use kv::offline::{self, Contents, NodeData};
use little_raft_admin::{delete_scratch_on_signal, escape_lines};
use little_raft_cluster::backup::Recovery;
use little_raft_cluster::backup::scratch::ScratchDir;
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(Args)]
pub(crate) struct Inspect {
    /// A backup, a snapshot in etcd's format, or the data directory of one node, such as data/node1
    path: PathBuf,
}

pub(crate) fn inspect(output: Output, inspect: &Inspect) -> Result<(), Failure> {
    delete_scratch_on_signal()?;
    let path = &inspect.path;
    let unusable = |error| Failure::other(format!("{} is not usable: {error}", path.display()));
    if path.is_dir() {
        let Some(node) = offline::inspect_node(path).map_err(unusable)? else {
            return Ok(output.print(&json!({ "id": null }), || "an empty node".into())?);
        };
        return Ok(output.print(&node_json(&node), || describe_node(&node))?);
    }
    // Opening a pipe twice would break it, and a snapshot has to be a file anyway.
    if path.is_file()
        && let file = std::fs::File::open(path).map_err(unusable)?
        && kv::snapshot::is_snapshot(&file)
    {
        let scratch = ScratchDir::new(std::env::temp_dir(), "kv-inspect-")?;
        let backup = scratch.path().join("backup");
        let revision = kv::snapshot::convert(file, &backup).map_err(unusable)?;
        let text = || format!("an intact snapshot in etcd's format, as of revision {revision}");
        return Ok(output.print(&json!({ "revision": revision }), text)?);
    }
    let contents = offline::inspect_backup(path).map_err(unusable)?;
    let text = || format!("an intact backup with {}", describe(contents));
    Ok(output.print(&contents_json(contents), text)?)
}

fn describe(contents: Contents) -> String {
    format!("{} keys, as of revision {}", contents.keys, contents.revision)
}

fn contents_json(contents: Contents) -> Value {
    json!({ "keys": contents.keys, "revision": contents.revision })
}

fn describe_node(node: &NodeData) -> String {
    let replica = &node.replica;
    let name = node.id.map_or("the node".into(), |id| format!("node {id}"));
    let mut lines = vec![
        format!("the data of {name} at {}", replica.address),
        format!("members: {}", replica.members.join(", ")),
        format!("its log ends at index {} in term {}", replica.last.index, replica.last.term),
    ];
    lines.extend(node.contents.map(|contents| format!("it has {}", describe(contents))));
    lines.extend(replica.fenced.map(|reason| format!("it has stopped for good: {reason:?}")));
    lines.extend(replica.has_diverged.then(|| "its data has diverged".into()));
    lines.extend(replica.fatal_command.as_ref().map(|command| format!("it has died in {command}")));
    escape_lines(lines)
}

fn node_json(node: &NodeData) -> Value {
    let replica = &node.replica;
    json!({
        "id": node.id, "raft": replica.address, "members": replica.members,
        "last_term": replica.last.term, "last_index": replica.last.index,
        "commit_index": replica.commit, "fenced": replica.fenced, "fatal_command": replica.fatal_command,
        "has_diverged": replica.has_diverged, "contents": node.contents.map(contents_json),
    })
}

#[derive(Args)]
pub(crate) struct Recover {
    /// The data directories of stopped nodes, such as data/node1
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// The backup file to write
    file: PathBuf,
    /// Recover without a quorum, and lose the writes that only reached the other nodes
    #[arg(long)]
    accept_loss: bool,
    /// Leave out the command that has killed all nodes twice, and everything after it
    #[arg(long)]
    before_fatal_command: bool,
    /// Use the keys in this one of the directories, even if they have diverged or are in dispute;
    /// the last resort if no node is known to be healthy
    #[arg(long, value_name = "DIR")]
    use_state_of: Option<PathBuf>,
    /// Replace the file even if it is the backup of another cluster
    #[arg(long)]
    overwrite: bool,
}

pub(crate) fn recover(output: Output, recover: &Recover) -> Result<(), Failure> {
    delete_scratch_on_signal()?;
    let mut recovery =
        if recover.accept_loss { Recovery::accepting_loss() } else { Recovery::from_quorum() };
    if recover.before_fatal_command {
        recovery = recovery.before_fatal_command();
    }
    if let Some(dir) = &recover.use_state_of {
        recovery = offline::with_state_of(recovery, dir);
    }
    let file = recover.file.display();
    let contents = offline::recover(&recover.dirs, recovery, &recover.file, recover.overwrite)
        .map_err(|error| Failure::other(format!("cannot create {file}: {error}")))?;
    let text = || format!("wrote {file} with {}", describe(contents));
    Ok(output.print(&contents_json(contents), text)?)
}
