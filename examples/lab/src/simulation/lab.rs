//! The page's requests, and our responses to them.

use super::action::{LinkState, Moment, Setup, Time};
use super::explain::{Explanation, explain, kind};
use super::lessons::{self, LESSONS};
use super::node::{ELECTION, Node};
use super::run::Run;
use super::view::{ReplicaView, RoleView};
use super::why::{answers, may_campaign, why_entry};
use super::words::configuration;
use super::world::{Lesson, Packet, Progress, World};
use little_raft::{Body, LogId, ReplicaID};
use serde::{Deserialize, Serialize};

/// How many of the latest notes the page shows.
const SHOWN_NOTES: usize = 12;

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
    /// Begin the lesson's step again.
    Repeat,
    /// Do something to the cluster.
    Act { action: String },
    /// Explain a message that is in flight.
    Message { number: u64 },
    /// Explain an entry that is or was in the log of a replica.
    Entry { replica: ReplicaID, id: LogId },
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
    /// When the replica campaigns, unless it leads, has no vote, or does nothing.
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
    /// `None` once it is no longer true.
    text: Option<&'static str>,
    next: String,
    step: usize,
    steps: usize,
    is_disturbed: bool,
}

/// Everything that the page needs in order to draw the current state.
#[derive(Debug, Serialize)]
struct View {
    now: Time,
    /// When the next thing happens, if anything does.
    next: Option<Time>,
    /// The latest time that the run has reached.
    end: Time,
    /// The longest that a timer can run.
    max_timer: Time,
    machines: Vec<Machine>,
    /// The replica that leads the latest term.
    leader: Option<ReplicaID>,
    /// Whether a new machine would become a member.
    can_add: bool,
    /// The latest configuration, as a sentence.
    members: String,
    messages: Vec<MessageView>,
    links: Vec<LinkView>,
    /// The latest comes first.
    notes: Vec<NoteView>,
    answers: Vec<Explanation>,
    lesson: Option<LessonView>,
    /// The encoded moment, for a link.
    moment: String,
    /// Like `moment`, but with the later actions of a rewound run, for the browser's history.
    moment_with_future: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Response {
    View(Box<View>),
    Explanation(Explanation),
    /// The name and the title of each.
    Lessons(Vec<[&'static str; 2]>),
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
            Request::Lessons => {
                return Ok(Response::Lessons(
                    LESSONS.iter().map(|it| [it.name, it.title]).collect(),
                ));
            }
            Request::Advance { to } => _ = run.advance_in_lesson(to),
            Request::Go { to } => run.go(to),
            Request::Back => run.back(),
            Request::Repeat => run.repeat_step(),
            Request::Act { action } => run.act(action.parse()?),
            Request::Message { number } => {
                let packet = run.world.packets.iter().find(|packet| packet.number == number);
                return Ok(Response::Explanation(explain(
                    packet.ok_or("there is no such message")?,
                )));
            }
            Request::Entry { replica, id } => {
                let node = run.world.node(replica).ok_or("there is no such replica")?;
                return Ok(Response::Explanation(why_entry(&run.world, node, id)));
            }
        }
        Ok(Response::View(Box::new(view_run(run))))
    }
}

fn view_run(run: &Run) -> View {
    let world = &run.world;
    let mut links = Vec::new();
    for ((from, to), state) in &world.links {
        links.push(LinkView { from: *from, to: *to, is_cut: *state == LinkState::Cut });
    }
    let mut notes = Vec::new();
    for note in world.notes.iter().rev().take(SHOWN_NOTES) {
        notes.push(NoteView { at: note.at, text: note.text.clone() });
    }
    let messages = world.packets.iter().map(message).collect();
    View {
        now: world.now,
        next: run.next_event(),
        end: run.end,
        max_timer: ELECTION.1,
        machines: world.nodes.iter().map(machine).collect(),
        leader: world.leader().map(|leader| leader.id),
        can_add: world.can_add_machine(),
        members: members(world),
        messages,
        links,
        notes,
        answers: answers(world),
        lesson: world.progress.as_ref().map(|progress| lesson(progress, world.now)),
        moment: run.moment().to_string(),
        moment_with_future: run.moment_with_future().to_string(),
    }
}

/// The most up-to-date log has the latest configuration, except for a new machine's, which has none.
fn members(world: &World) -> String {
    let latest = world.nodes.iter().rev().map(Node::known).max_by_key(|raft| raft.log.last());
    let members = latest.map(|raft| configuration(raft.log.membership())).unwrap_or_default();
    format!("The latest configuration has {members}.")
}

fn machine(node: &Node) -> Machine {
    let raft = node.known();
    let mut replica = ReplicaView::of(&raft);
    if node.raft.is_none() {
        replica.role = RoleView::Down;
    }
    let has_timer = node.is_working() && replica.role != RoleView::Leader && may_campaign(&raft);
    Machine {
        replica,
        is_paused: node.is_paused,
        is_persisting: node.persisting.is_some(),
        will_crash: node.crash.is_some(),
        timer: node.timer().filter(|_| has_timer),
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

fn lesson(progress: &Progress, now: Time) -> LessonView {
    let Progress { step, is_disturbed, .. } = *progress;
    let Lesson { name, title, section, steps, .. } = *progress.lesson;
    let text = progress.holds.then_some(steps[step].text);
    let next = match steps[step].next {
        next if step + 1 == steps.len() => next.into(),
        _ if is_disturbed => {
            "You have changed the cluster, so the lesson cannot go on from here.".into()
        }
        next if now == progress.since => format!("Next: {next}"),
        next => format!("Under way: {next}"),
    };
    LessonView { name, title, section, text, next, step, steps: steps.len(), is_disturbed }
}
