//! A connection carries one request and one response, each as a line of JSON. Requests that involve
//! a backup take more steps, because the program may run as another user or see other files than
//! the operator. The program answers them with `Ready`, and the client passes it an open file.
//! After a `Backup`, the client also sends `Done`, once it has moved the new backup into place.

use little_raft_cluster::health::Health;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// Keeps a faulty peer from using up our memory. It allows for the health of thousands of groups.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// The reason in the health of a group that has a directory, but no running replica.
pub(crate) const NOT_RUNNING: &str =
    "the program is still starting this replica, or has dropped it";

/// The health of each replica, keyed by group name.
pub(crate) type Healths = BTreeMap<String, Health>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminRequest {
    Health,
    Act {
        group: String,
        action: Action,
    },
    Backup {
        group: String,
    },
    BootstrapFrom {
        group: String,
        /// What the operator calls the backup. It is only for error messages.
        name: String,
    },
    /// A request that the program itself understands.
    Custom(serde_json::Value),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    AddVoter(String),
    AddLearner(String),
    Demote(String),
    Remove(String),
    MakeLeader(String),
    Probe,
    Check,
    ReplaceData,
    KeepGroup,
    /// Creates the group, from a backup if there is a path. The path names the program's own copy
    /// of the backup.
    Bootstrap(Option<PathBuf>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminResponse {
    Health(Healths),
    Done,
    /// The program is waiting for the file of a backup.
    Ready,
    /// The program's answer to a custom request.
    Answer(String),
    /// The call has timed out with this error, and is safe to repeat.
    Unfinished(String),
    Failed(String),
}

pub(crate) fn send(mut stream: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(value)? + "\n";
    check_length(line.len())?;
    stream.write_all(line.as_bytes())
}

fn check_length(bytes: usize) -> io::Result<()> {
    if bytes as u64 > MAX_LINE_BYTES {
        let text = format!("a request or an answer may have at most {} MiB", MAX_LINE_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(())
}

pub(crate) fn receive<V: DeserializeOwned>(from: &mut impl BufRead) -> io::Result<V> {
    let mut line = Vec::new();
    check_length(from.take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut line)?)?;
    Ok(serde_json::from_slice(&line)?)
}

/// Passes an open file to the other process. A descriptor can only be sent along with data, so we
/// send one byte.
pub(crate) fn send_file(stream: &UnixStream, file: &File) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let files = [file.as_fd()];
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(stream, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

pub(crate) fn receive_file(stream: &UnixStream) -> io::Result<File> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let text = "the program has not got the backup's file, and may have too many files open";
    let file = file.ok_or_else(|| io::Error::other(text))?;
    // The program's child processes should not inherit the file.
    rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::CLOEXEC)?;
    Ok(file.into())
}
