//! What the replicas of a group say to each other. A packet is a [`Header`] and one
//! [`PeerMessage`], in postcard.

use super::check::{DigestReport, ScanRemarks, Urgency};
use super::commands::Commands;
use super::discovery::{DiscoveryRequest, DiscoveryResponse, Header, Newcomer, Token};
use super::entry::{StreamID, Transition, entry_size};
use super::meta::{GroupID, Incarnation};
use super::packet::{Packet, USUAL_OVERHEAD, append};
use super::snapshot::{Chunk, Fetch, SnapshotData, SnapshotID};
use super::stats::GroupHealth;
use super::trailing::or_default;
use crate::api::address::Address;
use crate::api::error::AddressError;
use crate::api::pending::Wakers;
use crate::api::phase::Phase;
use bytes::Bytes;
use little_raft::{Body, Index, Message, ReplicaID, Term};
use little_raft_codec::FieldDigests;
use little_raft_system::simulator::{Action, RequestID};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

pub(crate) type RaftMessage = Message<Transition, SnapshotData>;
pub(crate) type RaftBody = Body<Transition, SnapshotData>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// A message from one core to another.
    Raft(RaftMessage),
    /// Asks the leader to append commands to its log.
    Forward(Forward),
    /// The leader's answer if an earlier `Forward` was lost.
    Gap(Gap),
    /// Asks the leader how far a replica has to apply the log before it answers its reads.
    ReadRequest(ReadRequestID),
    /// The leader's answer to a `ReadRequest`.
    ReadIndex { request: ReadRequestID, index: Index },
    /// Asks the leader of `term` to take the next step of a change. The request is repeated until
    /// it is answered. The sender has stopped asking for all changes whose numbers are below
    /// `oldest`.
    Change { id: ChangeID, oldest: u64, term: Term, change: Change },
    /// The leader's answer to a `Change`, once the leader can do nothing more about it.
    Changed { id: ChangeID, result: Result<(), ChangeError> },
    /// Asks who is at an address.
    DiscoveryRequest(DiscoveryRequest),
    /// The answer to a `DiscoveryRequest`, with the leader that its sender hears from.
    DiscoveryResponse {
        response: DiscoveryResponse,
        leadership: Option<TermLeader>,
        #[serde(deserialize_with = "or_default")]
        token: Token,
    },
    /// Asks the leader for a part of the snapshot that it has announced.
    Fetch(Fetch),
    /// The leader's answer to a `Fetch`.
    Chunk(Chunk),
    /// Tells the leader that its snapshot does not match its checksum.
    Corrupt(SnapshotID),
    /// Asks the leader to start a consistency check.
    CheckRequest(Urgency),
    /// Asks again for the report of the round at this index.
    DigestRequest(Index),
    /// The sender's digest for a consistency check. It goes to the leader. If it names fields that
    /// differ between two loads of the state, it goes to all members, so that they all leave those
    /// fields out of their next digest.
    DigestReport {
        report: DigestReport,
        order: FieldDigests,
        #[serde(skip)]
        remarks: ScanRemarks,
    },
    /// The sender's latest note.
    Note(NoteUpdate),
    /// How the members are doing, according to the leader of `term`.
    GroupHealth { term: Term, group_health: GroupHealth },
    /// Asks the leader of an idle group for an empty entry, after which the sender can compact its log.
    EntryRequest,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Forward {
    /// Only the leader of this term may append the commands.
    pub(crate) term: Term,
    pub(crate) stream: StreamID,
    /// How many times the sender has gone back to fill a gap.
    pub(crate) attempt: u64,
    /// The position of the first command in its stream, counting from 0.
    pub(crate) position: u64,
    pub(crate) commands: Vec<Commands>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) stream: StreamID,
    /// The attempt of the `Forward` that came after the gap.
    pub(crate) attempt: u64,
    /// The position of the first missing command.
    pub(crate) position: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadRequestID {
    /// A random number for each start of a replica, so that it never takes an answer from before
    /// its restart for a new one.
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}

impl ReadRequestID {
    pub(crate) fn sent_by(self, from: ReplicaID) -> RequestID {
        RequestID { from, incarnation: self.incarnation, number: self.number }
    }
}

/// Lets the leader recognize a change that it has heard of before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeID {
    /// A random number for each start of a replica, because `number` begins at 0 again.
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}

impl ChangeID {
    pub(crate) fn sent_by(self, from: ReplicaID) -> RequestID {
        RequestID { from, incarnation: self.incarnation, number: self.number }
    }
}

/// How a caller wants the group to be. It describes the goal rather than a step, so any leader can
/// continue where the previous one left off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// The replica is a member. If it is not one yet, it becomes a learner.
    Add(Newcomer),
    /// The nominee is a voter, in the place of any members that it replaces. The nominee has to be
    /// ready first.
    Promote(Newcomer),
    /// No member has this address.
    Remove(Address),
    /// The members are exactly these voters and learners.
    Set { voters: BTreeSet<Address>, learners: BTreeSet<Address> },
    /// This voter is the leader.
    Transfer(Address),
    /// Every voter has written a new entry.
    Probe,
    /// A consistency check is about to begin.
    Check,
    /// The group goes on beside its successor. The leader's headers tell all members.
    KeepGroup,
    /// The member is a [nominee](super::nomination), or a voter.
    Nominate(Newcomer),
    /// The replica is a member, as for `Add`, but not a nominee.
    AddLearner(Newcomer),
    /// Makes the member at this address a learner, and cancels any pending promotion of it.
    Demote(Address),
}

impl Change {
    pub(crate) fn concerns_nominees(&self) -> bool {
        use Change::{Add, AddLearner, Demote, Nominate, Promote, Set};
        matches!(self, Add(_) | AddLearner(_) | Demote(_) | Nominate(_) | Promote(_) | Set { .. })
    }
}

/// Why the leader cannot carry out a change. Each variant is explained at its counterpart in
/// `Error`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChangeError {
    WrongAddress(AddressError),
    TransferFailed,
    NotReady(Option<Phase>),
    NotPromoted(Phase),
    OutcomeUnknown,
    ChangeInProgress,
}

/// The leader of a term. A later term compares as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TermLeader {
    pub(crate) term: Term,
    pub(crate) leader: ReplicaID,
}

/// What the logic wants done: messages to send, and callers to wake.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) messages: Vec<(ReplicaID, PeerMessage)>,
    pub(crate) wakers: Wakers,
}

impl Output {
    pub(crate) fn send(&mut self, to: ReplicaID, message: PeerMessage) {
        self.messages.push((to, message));
    }
}

impl PeerMessage {
    /// Discovery is the only exchange that we have with replicas outside our group.
    pub(crate) fn is_discovery(&self) -> bool {
        matches!(self, PeerMessage::DiscoveryRequest(_) | PeerMessage::DiscoveryResponse { .. })
    }

    /// Until a fenced replica stops, it still looks for the leader, to get the result of the call
    /// that has removed it.
    pub(crate) fn is_for_fenced_replicas(&self) -> bool {
        self.is_discovery() || matches!(self, PeerMessage::Changed { .. })
    }

    /// Whether this message shows that its sender's group has a leader.
    pub(crate) fn shows_leader(&self) -> bool {
        match self {
            PeerMessage::Raft(message) => {
                matches!(message.body, Body::Append { .. } | Body::InstallSnapshot { .. })
            }
            PeerMessage::DiscoveryResponse { leadership, .. } => leadership.is_some(),
            _ => false,
        }
    }

    /// Whether this is one of the messages that every read or write causes. Handling those needs no
    /// housekeeping afterwards.
    pub(crate) fn is_routine(&self) -> bool {
        match self {
            PeerMessage::Raft(message) => match &message.body {
                Body::Append { entries, .. } => entries.iter().all(|it| it.membership.is_none()),
                body => matches!(body, Body::AppendResponse { success: true, .. }),
            },
            other => matches!(
                other,
                PeerMessage::Forward(_)
                    | PeerMessage::ReadRequest(_)
                    | PeerMessage::ReadIndex { .. }
            ),
        }
    }

    /// Whether the header's trailer follows this message.
    fn has_trailer(&self) -> bool {
        let PeerMessage::Raft(message) = self else { return false };
        matches!(message.body, Body::Append { .. } | Body::AppendResponse { .. })
    }

    pub(crate) fn into_packet(
        self, group_id: Option<GroupID>, header: &Header,
    ) -> io::Result<Packet> {
        let buffer = Vec::with_capacity(USUAL_OVERHEAD + self.payload_size());
        let mut bytes = append(buffer, &(header, &self))?;
        Action::Packs(&bytes).observe();
        match (&self, &header.trailer) {
            (PeerMessage::DigestReport { remarks, .. }, _)
                if *remarks != ScanRemarks::default() =>
            {
                bytes = append(bytes, remarks)?;
            }
            (_, Some(trailer)) if self.has_trailer() => bytes = append(bytes, trailer)?,
            _ => {}
        }
        Ok(Packet::new(group_id, bytes))
    }

    /// Roughly how many bytes the commands in this message take, for sizing the packet's buffer.
    fn payload_size(&self) -> usize {
        match self {
            PeerMessage::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
                entries.iter().map(entry_size).sum()
            }
            PeerMessage::Forward(forward) => forward.commands.iter().map(Commands::size).sum(),
            _ => 0,
        }
    }

    /// Decodes a packet.
    pub(crate) fn from_packet(packet: Bytes) -> Result<(Header, PeerMessage), Unreadable> {
        let decoded = postcard::take_from_bytes::<(Header, PeerMessage)>(&packet);
        let tail = decoded.as_ref().map_or(0, |(_, rest)| rest.len());
        Action::Unpacks(&packet[..packet.len() - tail]).observe();
        let ((mut header, mut message), rest) = decoded.map_err(|_| Unreadable::of(&packet))?;
        if message.has_trailer() {
            header.trailer = postcard::from_bytes(rest).ok();
        }
        match &mut message {
            PeerMessage::Chunk(chunk) => chunk.bytes = packet.slice_ref(rest),
            PeerMessage::DigestReport { remarks, .. } if !rest.is_empty() => {
                *remarks = postcard::from_bytes(rest).map_err(|_| Unreadable::OtherProgram)?;
            }
            _ => {}
        }
        Ok((header, message))
    }
}

/// Why a packet cannot be decoded.
pub(crate) enum Unreadable {
    OtherProgram,
    /// The sender runs release 0.3, in this incarnation.
    TooOld(Option<Incarnation>),
}

impl Unreadable {
    /// Finds out why a packet cannot be decoded. Release 0.3 has the same handshake as 0.4, but
    /// three of its messages lack their last field. An empty value for that field is a single zero.
    /// So if the packet decodes once we append a zero, it comes from 0.3.
    fn of(packet: &[u8]) -> Unreadable {
        use PeerMessage::{DigestReport, GroupHealth, Note};
        match postcard::from_bytes::<(Header, PeerMessage)>(&[packet, &[0]].concat()) {
            Ok((header, DigestReport { .. } | GroupHealth { .. } | Note(_))) => {
                Unreadable::TooOld(header.incarnation())
            }
            _ => Unreadable::OtherProgram,
        }
    }
}

/// What we say of a peer that runs release 0.3.
pub(crate) const TOO_OLD: &str =
    "runs Little Raft 0.3: upgrade all members to 0.4 before you upgrade any to 0.5";

/// A note on the network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NoteUpdate {
    pub(crate) version: NoteVersion,
    pub(crate) age: Duration,
    pub(crate) bytes: Bytes,
    /// The sender's `Config::release`.
    pub(crate) release: u32,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct NoteVersion {
    /// A random number for each start of a replica, because `number` begins at 0 again.
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}
