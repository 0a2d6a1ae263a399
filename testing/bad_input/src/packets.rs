//! No packet may make a replica panic, spin or fail, or keep it from starting again.
//!
//! Random packets alone would leave the replica a follower with a short log. So the input can also
//! have the peers elect it, agree with it, or send it a snapshot, and can make calls.

use crate::input::{Input, encoded};
use crate::invent::{Context, View, invent};
use crate::peers::Peers;
use crate::subjects::{Database, List, Subject};
use crate::world::{PREPARED_COMMANDS, Reach, SEEN, World, count, millis};
use crate::world::{run_process, start, with_world};
use little_raft::{Body, Entry, LogId, Membership, Message, Role, Snapshot, Term};
use little_raft_cluster::testing::formats::{AnyHeader, AnyMessage};
use little_raft_cluster::{Handle, SnapshotData, Transition};
use little_raft_codec::encode;
use little_raft_testkit::engine::os::network::name_of;
use little_raft_testkit::engine::os::scheduler::{self, check, sleep};
use little_raft_testkit::engine::os::{self, disk, volume::Volume};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

const SURVIVES: &str = "a replica survives any packet";
/// The input can restart the process until it has run this often.
const MAX_RUNS: usize = 4;
/// The peer that leads if anybody does, and the other member.
const LEADER: usize = 1;
const OTHER: usize = 2;

/// Plays the peers and the callers of a running host, which has to start again afterwards.
pub fn try_packets(bytes: &[u8]) -> Reach {
    with_world(bytes, |mut world| {
        let choice = world.input.byte();
        if choice >= 216 {
            trace!("the disk is empty");
            disk::with(1, |disk| disk.volume = Volume::default());
            if choice.is_multiple_of(2) {
                world.config = world.config.bootstrapping();
            }
        }
        let world = Rc::new(world);
        for _ in 0..MAX_RUNS {
            let is_last = world.input.is_used_up();
            let world = world.clone();
            run_process(1, move || match world.has_database {
                true => run::<Database>(&world),
                false => run::<List>(&world),
            });
            if is_last {
                break;
            }
        }
    })
}

fn run<S: Subject>(world: &World) {
    let mut session = match Session::<S>::begin(world) {
        Ok(session) => session,
        Err(error) => return check!(false, SURVIVES, "it cannot start: {error}"),
    };
    // The highest choices end the process, and the very highest kill it.
    let mut choice = 0;
    while !world.input.is_used_up() && choice < 252 && scheduler::is_alive() {
        choice = world.input.byte();
        session.act(choice % 32);
    }
    sleep(millis(120));
    let is_fenced = session.replica.health().fenced.is_some();
    if choice >= 254 {
        trace!("the process is killed");
        os::kill(scheduler::process());
    } else if let Err(error) = session.replica.stop() {
        check!(is_fenced, SURVIVES, "it stops with: {error}");
    }
}

/// One run of the host's process, as its peers see it.
pub(crate) struct Session<'a, S: Subject> {
    world: &'a World,
    pub(crate) replica: Handle<S>,
    peers: Peers,
    /// What the peers send as a snapshot.
    state: Vec<u8>,
    /// The choices for the header of their routine messages.
    header: Vec<u8>,
}

fn view() -> View {
    SEEN.with_borrow(|seen| seen.view)
}

fn id_of(snapshot: &Snapshot<SnapshotData>) -> Value {
    json!({ "last": snapshot.last(), "checksum": snapshot.data.checksum.to_le_bytes() })
}

impl<'a, S: Subject> Session<'a, S> {
    pub(crate) fn begin(world: &'a World) -> io::Result<Self> {
        trace!("the process starts");
        let replica = start(world.config.clone())?;
        sleep(millis(1));
        let list = List { numbers: Vec::from_iter(1..=PREPARED_COMMANDS) };
        let state = encode(&list).map_err(io::Error::other)?;
        Ok(Session { world, replica, peers: Peers::default(), state, header: Vec::new() })
    }

    fn act(&mut self, choice: u8) {
        let World { input, prepared, .. } = self.world;
        let replica = &self.replica;
        trace!("action {choice}");
        match choice {
            0..16 => {
                self.send_any_packet();
                // Otherwise, the replica gets this packet together with the next.
                if choice < 13 {
                    sleep(millis(8));
                }
            }
            16 => self.elect(),
            17 | 18 => self.agree(),
            19 if input.byte() == 255 => {
                // A leader only thinks of handing over after ten seconds.
                for _ in 0..12 {
                    sleep(millis(900));
                    self.agree();
                }
            }
            19 => sleep(millis(input.pick(&[60, 300, 1100]))),
            20 => drop(replica.submit(7)),
            21 => drop(replica.read_barrier()),
            22 => drop(replica.snapshot()),
            23 => self.call_as_operator(),
            24 => drop((replica.health(), replica.notes(), replica.publish_note([1]))),
            25 => self.peers.send_any_frame(1 + input.below(3), prepared.group_id, input),
            26 => {
                let length = self.state.len();
                input.edit(&mut self.state, length);
            }
            27 => self.send_snapshot(),
            28 => match input.below(4) {
                0 => self.header = [&[255], &input.bytes(60)[..]].concat(),
                1 => self.fall_behind(),
                _ => self.answer_joiner(),
            },
            _ => self.send_entry(self.invent(input, LEADER, &[])),
        }
    }

    fn call_as_operator(&self) {
        let input = &self.world.input;
        let address = || name_of(1 + input.below(4));
        let replica = &self.replica;
        drop(match input.below(9) {
            0 => replica.add_voter(&address()),
            1 => replica.add_learner(&address()),
            2 => replica.remove_member(&address()),
            3 => replica.transfer_leadership(&address()),
            4 => replica.change_members(&[&address(), &address()], &[&address()]),
            5 => replica.probe_voters(),
            6 => replica.check_consistency(),
            7 => replica.replace_data(),
            _ => replica.keep_group(),
        })
    }

    fn invent<V: DeserializeOwned>(
        &self, input: &Input, sender: usize, variants: &[&'static str],
    ) -> Option<V> {
        let mut ids = self.world.prepared.ids;
        ids[0] = self.replica.id() as u64;
        let command = &encode(&7_u64).ok()?;
        let echo = &|field: &str| self.echo(field);
        invent(&Context { input, view: view(), ids, sender, echo, command, variants })
    }

    /// The number that the replica expects in this field, going by what it has sent.
    fn echo(&self, field: &str) -> Option<u64> {
        let label = match field {
            "size" | "length" => return Some(self.state.len() as u64),
            "checksum" => return Some(crc32fast::hash(&self.state).into()),
            "Agreed" | "Unconfirmed" | "Computed" => "Computed(".into(),
            "stream" => "StreamID(".into(),
            "nonce" | "attempt" | "incarnation" | "number" | "round" | "digest" => {
                format!("{field}: ")
            }
            _ => return None,
        };
        let number_in = |packet: &Vec<u8>| {
            let (_, message): (AnyHeader, AnyMessage) = postcard::from_bytes(packet).ok()?;
            let text = format!("{message:?}");
            let (_, rest) = text.split_once(&label)?;
            rest.split([',', ' ', ')']).next()?.parse().ok()
        };
        SEEN.with_borrow(|seen| seen.sent_packets.iter().rev().take(8).find_map(number_in))
    }

    fn group_id(&self) -> u64 {
        self.replica.group_id().unwrap_or(self.world.prepared.group_id)
    }

    fn send_any_packet(&mut self) {
        let input = &self.world.input;
        let choice = input.byte();
        let sender = [LEADER, LEADER, OTHER, 3][usize::from(choice % 4)];
        let own = self.group_id();
        let group_id = match choice {
            0..224 => Some(own),
            224..240 => None,
            _ => Some(input.number(&[own.wrapping_add(1 << 30) | 1, own / 2])),
        };
        // Now and then, a peer claims to be the replica itself.
        let claimed = if choice % 32 == 1 { 0 } else { sender };
        let header = self.invent(input, claimed, &[]);
        if let Some((header, message)) = header.zip(self.invent(input, claimed, &[])) {
            self.send_packet(sender, group_id, &header, &message);
        }
    }

    fn send_packet(
        &mut self, sender: usize, group_id: Option<u64>, header: &AnyHeader, message: &AnyMessage,
    ) {
        trace!("m{} of {group_id:?} sends {message:?} with {header:?}", sender + 1);
        count("sent");
        // Only a `Chunk` has a use for the bytes at the end.
        let packet = [encoded(header), encoded(message), self.state.clone()].concat();
        self.peers.send_packet(sender, group_id, &packet);
    }

    /// Sends a routine message. Its header is harmless, unless the input has chosen another.
    fn send(&mut self, sender: usize, message: Value) {
        let Some(header) = self.invent(&Input::new(&self.header), sender, &[]) else { return };
        let message = serde_json::from_value(message).expect("we know the library's messages");
        self.send_packet(sender, Some(self.group_id()), &header, &message);
    }

    fn send_raft(&mut self, sender: usize, term: Term, body: Body<Transition, SnapshotData>) {
        let from = self.world.prepared.ids[sender] as usize;
        self.send(sender, json!({ "Raft": Message::new(from, self.replica.id(), term, body) }));
    }

    /// The other member has lost its log, and fetches a part of whatever snapshot is on offer.
    fn fall_behind(&mut self) {
        let input = &self.world.input;
        let View { term, now: sent_at, .. } = view();
        let index = input.number(&[0, 1, 9]) as usize;
        let last = LogId { term: 0, index };
        self.send_raft(
            OTHER,
            term,
            Body::AppendResponse { success: false, last, commit: index, sent_at },
        );
        sleep(millis(110));
        let Some(snapshot) = SEEN.with_borrow(|seen| seen.offer.as_ref().map(id_of)) else {
            return;
        };
        let [attempt, offset, length] = [0, 0, 100].map(|usual| input.number(&[usual, 1, 20]));
        let fetch =
            json!({ "snapshot": snapshot, "attempt": attempt, "offset": offset, "length": length });
        let is_corrupt = input.below(3) == 0;
        self.send(
            OTHER,
            if is_corrupt { json!({ "Corrupt": snapshot }) } else { json!({ "Fetch": fetch }) },
        );
        sleep(millis(8));
    }

    /// Both peers tell a replica without data that it is a member, or that they consent to its plan.
    fn answer_joiner(&mut self) {
        let is_member = self.world.input.flag();
        let choices = self.world.input.bytes(8);
        let variants = ["DiscoveryResponse", if is_member { "Member" } else { "Consenting" }];
        for sender in [LEADER, OTHER] {
            let header = self.invent(&Input::new(&[]), sender, &[]);
            let message = self.invent(&Input::new(&choices), sender, &variants);
            if let Some((header, message)) = header.zip(message) {
                let group_id = is_member.then_some(self.world.prepared.group_id);
                self.send_packet(sender, group_id, &header, &message);
            }
        }
        sleep(millis(300));
    }

    /// A peer leads, and hands over to the replica.
    pub(crate) fn elect(&mut self) {
        self.send_entry(None);
        self.send_raft(LEADER, view().term, Body::TimeoutNow);
        sleep(millis(20));
        self.agree();
        self.agree();
    }

    /// Both peers say yes to whatever they were asked.
    pub(crate) fn agree(&mut self) {
        let View { term, last, commit, now: sent_at, .. } = view();
        let body = match self.replica.status().map(|status| status.role) {
            Some(Role::Candidate { pre_vote, .. }) => Body::Vote { pre_vote },
            _ => Body::AppendResponse { success: true, last, commit, sent_at },
        };
        for sender in [LEADER, OTHER] {
            self.send_raft(sender, term, body.clone());
        }
        sleep(millis(20));
    }

    /// A term in which the peer can lead.
    fn free_term(&self) -> Term {
        let leads = self.replica.leader() == Some(name_of(LEADER + 1));
        view().term.saturating_add(usize::from(!leads))
    }

    /// A peer leads, and commits one more entry.
    fn send_entry(&mut self, transition: Option<Transition>) {
        let term = self.free_term();
        let prev = view().last;
        let transitions = Arc::new(Vec::from_iter(transition));
        let entries = vec![Entry { term, transitions, membership: None }];
        let commit = prev.index + 1;
        self.send_raft(LEADER, term, Body::Append { prev, entries, commit, sent_at: millis(1) });
        sleep(millis(20));
    }

    /// A peer leads, announces a snapshot, and sends all of it.
    fn send_snapshot(&mut self) {
        let input = &self.world.input;
        let snapshot: Option<Snapshot<SnapshotData>> = self.invent(input, LEADER, &[]);
        let membership: Option<Arc<Membership>> = self.invent(input, LEADER, &[]);
        let Some((mut snapshot, membership)) = snapshot.zip(membership) else { return };
        let term = self.free_term();
        if input.byte() < 200 {
            snapshot.last_included_term = term;
        }
        let fetch = json!({ "snapshot": id_of(&snapshot), "attempt": 0, "offset": 0, "length": 0 });
        let sent_at = millis(1);
        self.send_raft(LEADER, term, Body::InstallSnapshot { snapshot, membership, sent_at });
        self.send(LEADER, json!({ "Chunk": { "fetch": fetch } }));
        sleep(millis(20));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft::Index;

    /// A replica that repairs its data takes a snapshot although the core has refused it.
    #[test]
    fn a_snapshot_whose_index_no_log_can_reach_is_not_fetched() {
        with_world(&[0], |world| {
            run_process(1, move || {
                let mut session = Session::<List>::begin(&world).unwrap();
                let any = Input::new(&[]);
                for (index, is_fetched) in [(Index::MAX, false), (1000, true)] {
                    let mut snapshot: Snapshot<_> = session.invent(&any, LEADER, &[]).unwrap();
                    snapshot.last_included_index = index;
                    let membership = Arc::default();
                    let sent_at = millis(1);
                    let body = Body::InstallSnapshot { snapshot, membership, sent_at };
                    session.send_raft(LEADER, session.free_term(), body);
                    sleep(millis(20));
                    // Only a request for a snapshot's bytes has this field.
                    let has_asked = session.echo("attempt").is_some();
                    check!(has_asked == is_fetched, SURVIVES, "the snapshot at {index}");
                }
            });
        });
    }
}
