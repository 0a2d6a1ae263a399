//! A connection carries one request and one response, each as a line of JSON. Only a streamed
//! backup has more: its bytes follow the response, and the client confirms them with a `Done`.

use little_raft_cluster::health::Health;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// Keeps a faulty peer from using up our memory. It allows for the health of thousands of groups.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// The reason in the health of a group that has a directory, but no running replica.
pub(crate) const NOT_RUNNING: &str =
    "the program is still starting this replica, or has dropped it";

/// By the name of the group.
pub(crate) type Healths = BTreeMap<String, Health>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminRequest {
    Health,
    Act {
        group: String,
        action: Action,
    },
    StreamBackup {
        group: String,
    },
    /// A request that the program itself understands.
    Custom(serde_json::Value),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    AddVoter(String),
    AddLearner(String),
    Remove(String),
    MakeLeader(String),
    Probe,
    Check,
    ReplaceData,
    KeepGroup,
    Backup(PathBuf),
    /// With the backup to start from, if any.
    Bootstrap(Option<PathBuf>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminResponse {
    Health(Healths),
    Done,
    /// This many bytes follow.
    Stream(u64),
    /// The program's answer to a custom request.
    Answer(String),
    /// The call has timed out with this error, and is safe to repeat.
    Unfinished(String),
    Failed(String),
}

pub(crate) fn send(mut stream: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

pub(crate) fn receive<V: DeserializeOwned>(from: &mut impl BufRead) -> io::Result<V> {
    let mut line = String::new();
    from.take(MAX_LINE_BYTES).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
