//! Snapshots that come from another node.
//!
//! A follower that is far behind fetches one from the leader (§7). And a leader with a large state fetches one from a
//! follower: to write its own, it would have to clone the state, and all calls would wait for that.

use super::incoming::{FrameError, malformed};
use super::{DOWNLOAD, RaftMessage, Server};
use crate::server::inputs::{Announcement, Input};
use crate::state::files::{Joined, spawn};
use crate::state::snapshots::{Download, Fetch, index_in_name};
use crate::state::tasks::Task;
use crate::state::transition::SnapshotFile;
use crate::wire::frames::{Ending, Frame, Kind, write_value};
use little_raft::{Body, Index, ReplicaID, Role, Snapshot};
use std::io;
use std::mem::{replace, take};
use std::time::{Duration, Instant};

/// A part that has not arrived after this time is asked for again.
const LONGEST_PART: Duration = Duration::from_secs(30);
/// The same for a [`Transport`](crate::Transport), which may lose something.
const LONGEST_TRANSPORTED_PART: Duration = Duration::from_secs(3);

/// While other nodes fetch its snapshot, a leader puts off cutting its log for so many bytes, or as many as its state has.
/// They lose the log that they need only at the second such cut.
const MORE_LOG: u64 = 256 << 20;

/// What a leader keeps for nodes that fetch its snapshot. They need that file, and then the log after it.
#[derive(Default)]
pub(super) struct Uploads {
    /// A newer snapshot, which has not replaced that one yet.
    newer: Option<Snapshot<SnapshotFile>>,
    /// How many bytes the log has grown by since the first such snapshot.
    growth: u64,
}

impl Uploads {
    /// The leader has proposed so many bytes.
    pub(super) fn count(&mut self, bytes: usize) {
        if self.newer.is_some() {
            self.growth += bytes as u64;
        }
    }
}

impl Server {
    /// There is a new snapshot that can be loaded. The log is cut, now or later.
    pub(super) fn cut_log(&mut self, snapshot: Snapshot<SnapshotFile>) {
        self.memory.snapshot_problem = None;
        self.memory.wants_snapshot = false;
        if let Some(unused) = self.memory.uploads.newer.replace(snapshot) {
            self.snapshots.delete(&unused.data.name);
        }
        self.cut_log_if_possible();
    }

    pub(super) fn cut_log_if_possible(&mut self) {
        let Some(newer) = &self.memory.uploads.newer else { return };
        let has_room = self.memory.uploads.growth < MORE_LOG.max(newer.data.size);
        if has_room && self.is_needed_after_fetch(newer.last_included_index) {
            return;
        }
        if let Some(snapshot) = take(&mut self.memory.uploads).newer {
            self.raft.compact(snapshot);
        }
    }

    /// Whether a node that fetches a snapshot from this leader, or has just done so, still lacks this entry.
    fn is_needed_after_fetch(&self, index: Index) -> bool {
        let Role::Leader { peers, .. } = &self.raft.role else { return false };
        peers.iter().any(|(id, peer)| {
            let fetched_at = self.memory.known.get(*id).fetched_at;
            peer.matched < index && fetched_at.is_some_and(|at| at.elapsed() < LONGEST_PART)
        })
    }

    /// Fetches the snapshot that the leader has announced.
    pub(super) fn begin_download(&mut self, message: RaftMessage) -> io::Result<()> {
        let Body::InstallSnapshot { snapshot, .. } = &message.body else { return Ok(()) };
        // The leader may have written a newer snapshot meanwhile. It still has this one, and the log after it. With a
        // slow connection, a node that began again each time would never have any. A new leader that has the same
        // snapshot sends the rest of it.
        let is_underway = match &self.memory.download {
            Some((_, Announcement::OfLeader(first))) => first.term == message.term,
            _ => false,
        };
        // The leader repeats the announcement until it gets an answer.
        if is_underway {
            return Ok(());
        }
        self.fetch(snapshot.data.clone(), Announcement::OfLeader(message))
    }

    /// Whether this node leads, and can use the snapshots of another one. Another program might leave fields out.
    fn can_fetch_from(&self, id: ReplicaID) -> bool {
        self.leads()
            && self.memory.known.get(id).has_abilities(&self.settings.abilities)
            && self.is_reachable(id)
    }

    /// Tells the thread of the state whether followers can write its snapshots, whenever that has changed.
    pub(super) fn tell_who_writes_snapshots(&mut self) {
        let members = self.raft.log.membership().members();
        let can_fetch = members.into_iter().any(|id| self.can_fetch_from(id));
        if replace(&mut self.memory.can_fetch_snapshots, can_fetch) != can_fetch {
            let _ = self.applier.send(Task::CanFetchSnapshots(can_fetch));
        }
    }

    /// Tells the leader of a snapshot that this node has written.
    pub(super) fn offer_snapshot(&mut self, snapshot: &Snapshot<SnapshotFile>) {
        if let Some(leader) = self.raft.leader
            && self.memory.known.get(leader).has_abilities(&self.settings.abilities)
            && let Some(output) = self.output_to(leader)
        {
            write_value(output, Kind::Offer, 0, snapshot);
        }
    }

    pub(super) fn take_offer(
        &mut self, from: ReplicaID, snapshot: Snapshot<SnapshotFile>,
    ) -> Result<(), FrameError> {
        check_name(&snapshot)?;
        let is_underway = match &self.memory.download {
            Some((_, Announcement::OfFollower { id, .. })) => self.can_fetch_from(*id),
            _ => false,
        };
        let is_wanted = self.memory.wants_snapshot && self.can_fetch_from(from);
        if is_wanted && !is_underway && snapshot.last() > self.raft.log.snapshot_last() {
            let file = snapshot.data.clone();
            let result = self.fetch(file, Announcement::OfFollower { id: from, snapshot });
            self.warn_if_lost(result);
        }
        Ok(())
    }

    fn fetch(&mut self, file: SnapshotFile, announcement: Announcement) -> io::Result<()> {
        if self.memory.snapshot_check.is_none() {
            let download = Download::open(&self.snapshots, file)?;
            self.memory.download = Some((download, announcement));
            self.fetch_part();
        }
        Ok(())
    }

    /// Asks for the next part.
    fn fetch_part(&mut self) {
        let Some((download, announcement)) = &mut self.memory.download else { return };
        let fetch = Fetch { name: &download.file.name, offset: download.offset };
        if let Some(connection) = self.memory.known.connection(announcement.sender())
            && let Some(output) = self.network.output(connection)
        {
            write_value(output, Kind::Fetch, DOWNLOAD | download.offset, &fetch);
            download.asked = Some((Instant::now(), connection));
        }
    }

    /// Asks again if the connection was lost, or if nothing comes for a long time. Asking more often would fill
    /// a slow connection with the same part.
    pub(super) fn fetch_part_if_lost(&mut self) {
        let Some((download, announcement)) = &self.memory.download else { return };
        let connection = self.memory.known.connection(announcement.sender());
        let may_be_lost = self.network.transport.is_some();
        let patience = if may_be_lost { LONGEST_TRANSPORTED_PART } else { LONGEST_PART };
        let is_underway = download.asked.is_some_and(|(asked_at, through)| {
            connection == Some(through) && asked_at.elapsed() < patience
        });
        if !is_underway {
            self.fetch_part();
        }
    }

    pub(super) fn take_part(&mut self, from: ReplicaID, frame: Frame<'_>) -> io::Result<()> {
        let is_next = |(download, announcement): &mut (Download, Announcement)| {
            announcement.sender() == from && download.offset == frame.tag & !DOWNLOAD
        };
        let Some((mut download, announcement)) = self.memory.download.take_if(is_next) else {
            return Ok(());
        };
        // If the other node has deleted this snapshot, it will soon announce a newer one.
        let Some((Ending::Done, part)) = Ending::read(frame.body) else { return Ok(()) };
        let is_complete = download.add(part)?;
        if !is_complete {
            self.memory.download = Some((download, announcement));
            self.fetch_part();
            return Ok(());
        }
        let snapshots = self.snapshots.clone();
        let inputs = self.input_sender.clone();
        let try_load = self.settings.try_load;
        // A leader can write its own snapshot, so it need not trust one of another program.
        let must_be_same = matches!(announcement, Announcement::OfFollower { .. });
        let thread = spawn("snapshot", move || {
            let result = download.finish(&snapshots, try_load, must_be_same);
            inputs.send(Input::Downloaded { announcement, result });
        })?;
        self.memory.snapshot_check = Some(Joined::new(thread));
        Ok(())
    }

    /// A snapshot has arrived, is durable, and can be loaded.
    pub(super) fn end_download(&mut self, announcement: Announcement) {
        match announcement {
            Announcement::OfLeader(message) => self.raft.step(self.began.elapsed(), message),
            Announcement::OfFollower { snapshot, .. } => {
                // This node may have written a newer one meanwhile.
                if snapshot.last() <= self.raft.log.snapshot_last() {
                    return;
                }
                let _ = self.applier.send(Task::FetchedSnapshot { size: snapshot.data.size });
                self.cut_log(snapshot);
            }
        }
    }

    /// Another snapshot will be announced.
    pub(super) fn warn_if_lost(&mut self, result: io::Result<()>) {
        if let Err(error) = result {
            self.memory.warnings.lost_snapshots.warn(&format!("cannot store a snapshot: {error}"));
        }
    }
}

/// The name of a snapshot comes from the network, and becomes that of a file.
pub(super) fn check_name(snapshot: &Snapshot<SnapshotFile>) -> Result<(), FrameError> {
    if index_in_name(&snapshot.data.name) != Some(snapshot.last_included_index) {
        return malformed(format!("a snapshot with the name {:?}", snapshot.data.name));
    }
    Ok(())
}
