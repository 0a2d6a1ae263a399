//! The page's requests, and our responses to them.

use super::action::{LinkState, Moment, Setup, Time};
use super::explain::{Explanation, explain, kind};
use super::lessons::{self, LESSONS};
use super::node::{ELECTION, Node};
use super::run::Run;
use super::view::{ReplicaView, RoleView};
use super::why::{RefusedVote, WaitingRead, answers, why_entry};
use super::world::{Lesson, Packet, World};
use little_raft::{Body, Index, ReplicaID};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long we keep explaining a refused vote after the candidate has stopped asking.
const REFUSALS_LAST: Time = 200_000;

/// What the page asks for.
#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
enum Request {
    /// Begin a new cluster.
    Begin { replicas: usize, seed: u64 },
    /// Begin a lesson.
    Lesson { name: String },
    /// Open the moment that a link describes.
    Open { moment: String },
    /// Let time pass up to this time.
    Advance { to: Time },
    /// Go to another time.
    Go { to: Time },
    /// Undo the last thing that happened.
    Back,
    /// Do something to the cluster.
    Act { action: String },
    /// Explain a message that is in flight.
    Message { number: u64 },
    /// Explain an entry in the log of a replica.
    Entry { replica: ReplicaID, index: Index },
    /// The titles of all lessons.
    Lessons,
}

/// A replica's state, plus what the simulation knows about its machine.
#[derive(Debug, Serialize)]
struct Machine {
    #[serde(flatten)]
    replica: ReplicaView,
    is_paused: bool,
    is_persisting: bool,
    will_crash: bool,
    /// When the replica's timer expires, if it has one.
    timer: Option<Time>,
    /// The replicated state.
    state: String,
}

/// A message in flight.
#[derive(Debug, Serialize)]
struct MessageView {
    number: u64,
    from: ReplicaID,
    to: ReplicaID,
    kind: &'static str,
    term: usize,
    /// The letters in it.
    text: String,
    sent: Time,
    arrives: Time,
    is_lost: bool,
}

#[derive(Debug, Serialize)]
struct LinkView {
    from: ReplicaID,
    to: ReplicaID,
    is_cut: bool,
}

#[derive(Debug, Serialize)]
struct NoteView {
    at: Time,
    text: String,
}

#[derive(Debug, Serialize)]
struct LessonView {
    name: &'static str,
    title: &'static str,
    section: &'static str,
    text: &'static str,
    step: usize,
    steps: usize,
}

/// Everything that the page needs in order to draw the current state.
#[derive(Debug, Serialize)]
struct View {
    now: Time,
    /// When the next thing happens.
    next: Time,
    /// The latest time that the run has reached.
    end: Time,
    /// The longest that a timer can run.
    max_timer: Time,
    machines: Vec<Machine>,
    messages: Vec<MessageView>,
    links: Vec<LinkView>,
    notes: Vec<NoteView>,
    answers: Vec<Explanation>,
    lesson: Option<LessonView>,
    /// The encoded moment, for a link.
    moment: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Response {
    /// Only the time has changed.
    Now(Time),
    View(Box<View>),
    Explanation(Explanation),
    Lessons(Vec<LessonView>),
    Error(String),
}

/// The lab as the page sees it.
pub struct Lab {
    run: Run,
}

impl Default for Lab {
    fn default() -> Self {
        Lab::new()
    }
}

impl Lab {
    /// A lab with a new cluster.
    pub fn new() -> Lab {
        let setup = Setup { replicas: 5, seed: 1, lesson: None };
        Lab { run: Run::new(setup) }
    }

    /// Handles a request and returns the response, both as JSON.
    pub fn call(&mut self, request: &str) -> String {
        let answer = match serde_json::from_str(request) {
            Ok(request) => self.respond(request).unwrap_or_else(Response::Error),
            Err(error) => Response::Error(format!("the page sent a wrong request: {error}")),
        };
        serde_json::to_string(&answer).unwrap_or_default()
    }

    fn respond(&mut self, request: Request) -> Result<Response, String> {
        let run = &mut self.run;
        match request {
            Request::Begin { replicas, seed } => {
                let setup = Setup { replicas, seed, lesson: None };
                let beginning = Moment { setup, actions: Vec::new(), at: 0 };
                // Going through the text form validates the number of replicas.
                *run = Run::at(beginning.to_string().parse()?);
            }
            Request::Lesson { name } => {
                let lesson =
                    lessons::find(&name).ok_or_else(|| format!("there is no lesson {name:?}"))?;
                let setup = Setup { replicas: lesson.replicas, seed: 1, lesson: Some(name) };
                *run = Run::new(setup);
            }
            Request::Open { moment } => {
                let moment = moment
                    .parse::<Moment>()
                    .map_err(|error| format!("this link is corrupt: {error}"))?;
                *run = Run::at(moment);
            }
            Request::Lessons => return Ok(Response::Lessons(all_lessons())),
            Request::Advance { to } => {
                let before = run.world.changed;
                run.advance_in_lesson(to);
                if run.world.changed == before {
                    return Ok(Response::Now(run.world.now));
                }
            }
            Request::Go { to } => run.go(to),
            Request::Back => run.back(),
            Request::Act { action } => run.act(action.parse()?),
            Request::Message { number } => {
                let packet = run.world.packets.iter().find(|packet| packet.number == number);
                let Packet { message, .. } = packet.ok_or(ARRIVED)?;
                return Ok(Response::Explanation(explain(message, String::clone)));
            }
            Request::Entry { replica, index } => {
                let replicas: Vec<ReplicaView> =
                    run.world.nodes.iter().map(|node| machine(node).replica).collect();
                let explanation = why_entry(&replicas, replica, index);
                return Ok(Response::Explanation(explanation.ok_or(REMOVED)?));
            }
        }
        Ok(Response::View(Box::new(view_run(run))))
    }
}

const ARRIVED: &str = "this message has arrived already";
const REMOVED: &str = "this entry is not there any more";

/// The votes that were refused recently, or to a replica that is still campaigning.
fn refused_votes<'a>(world: &'a World, machines: &[Machine]) -> Vec<RefusedVote<'a>> {
    let mut candidates = BTreeSet::new();
    for Machine { replica, .. } in machines {
        if replica.role == RoleView::Candidate || replica.role == RoleView::PreCandidate {
            candidates.insert(replica.id);
        }
    }
    let mut refused = Vec::new();
    for node in &world.nodes {
        for (candidate, refusal) in &node.refusals {
            if candidates.contains(candidate) || refusal.at + REFUSALS_LAST >= world.now {
                refused.push(RefusedVote {
                    voter: node.id,
                    candidate: *candidate,
                    pre_vote: refusal.pre_vote,
                    reason: &refusal.reason,
                });
            }
        }
    }
    refused
}

/// The first waiting read on each leader. Later reads are waiting for the same responses.
fn waiting_reads(world: &World) -> Vec<WaitingRead> {
    let mut reads = Vec::new();
    for node in &world.nodes {
        if let Some(confirmed) = node.waiting_reads().into_iter().next() {
            reads.push(WaitingRead { replica: node.id, confirmed });
        }
    }
    reads
}

fn view_run(run: &Run) -> View {
    let world = &run.world;
    let machines: Vec<Machine> = world.nodes.iter().map(machine).collect();
    let replicas: Vec<ReplicaView> =
        machines.iter().map(|machine| machine.replica.clone()).collect();
    let refused = refused_votes(world, &machines);
    let reads = waiting_reads(world);
    let mut links = Vec::new();
    for ((from, to), state) in &world.links {
        links.push(LinkView { from: *from, to: *to, is_cut: *state == LinkState::Cut });
    }
    let mut notes = Vec::new();
    for note in &world.notes {
        notes.push(NoteView { at: note.at, text: note.text.clone() });
    }
    let messages = world.packets.iter().map(message).collect();
    View {
        now: world.now,
        next: run.next_event(),
        end: run.end,
        max_timer: ELECTION.1,
        machines,
        messages,
        links,
        notes,
        answers: answers(&replicas, &refused, &reads),
        lesson: world.progress.map(|progress| lesson(progress.lesson, progress.step)),
        moment: run.moment().to_string(),
    }
}

fn machine(node: &Node) -> Machine {
    let replica = match &node.raft {
        Some(raft) => ReplicaView::of(raft),
        None => ReplicaView::of_persisted(node.id, node.disk.as_ref()),
    };
    Machine {
        replica,
        is_paused: node.is_paused,
        is_persisting: node.persisting.is_some(),
        will_crash: node.crash.is_some(),
        timer: node.timer(),
        state: node.state.clone(),
    }
}

fn message(packet: &Packet) -> MessageView {
    let message = &packet.message;
    let mut text = String::new();
    if let Body::Append { entries, .. } = &message.body {
        for letter in entries.iter().flat_map(|entry| entry.transitions.iter()) {
            text += letter;
        }
    }
    MessageView {
        number: packet.number,
        from: message.from_id,
        to: message.to_id,
        kind: kind(&message.body),
        term: message.term,
        text,
        sent: packet.sent,
        arrives: packet.arrives,
        is_lost: packet.is_lost,
    }
}

fn lesson(lesson: &Lesson, step: usize) -> LessonView {
    LessonView {
        name: lesson.name,
        title: lesson.title,
        section: lesson.section,
        text: lesson.steps[step].text,
        step,
        steps: lesson.steps.len(),
    }
}

fn all_lessons() -> Vec<LessonView> {
    LESSONS.iter().map(|found| lesson(found, 0)).collect()
}
