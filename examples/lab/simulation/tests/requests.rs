//! The requests of the page.

use lab_simulation::lab::Lab;
use little_raft_simulator::trace::{Recorder, ReplicaView};
use serde_json::{Value, json};
use std::time::Duration;

/// Sends a request, and returns the kind and the content of the response.
fn ask(lab: &mut Lab, request: Value) -> (String, Value) {
    let answer: Value = serde_json::from_str(&lab.call(&request.to_string())).expect("it is JSON");
    let answers = answer.as_object().expect("an answer has a kind");
    let (kind, content) = answers.iter().next().expect("an answer has a kind");
    (kind.clone(), content.clone())
}

/// Lets time pass until the view satisfies a condition.
fn advance_until(lab: &mut Lab, is_reached: impl Fn(&Value) -> bool) -> Value {
    for step in 1..10_000 {
        let (kind, view) = ask(lab, json!({"do": "advance", "to": step * 1_000}));
        if kind == "view" && is_reached(&view) {
            return view;
        }
    }
    panic!("the view did not get there within 10 simulated seconds");
}

fn leader(view: &Value) -> Option<u64> {
    let machines = view["machines"].as_array()?;
    machines.iter().find(|machine| machine["role"] == "leader")?["id"].as_u64()
}

/// The answer to the question that begins with these words.
fn answer_to(view: &Value, question: &str) -> String {
    let answers = view["answers"].as_array().expect("there are answers");
    let is_asked = |answer: &&Value| answer["title"].as_str().unwrap_or("").starts_with(question);
    match answers.iter().find(is_asked) {
        Some(answer) => answer["text"].to_string(),
        None => panic!("there is no question {question:?}: {answers:#?}"),
    }
}

#[test]
fn why_is_there_no_leader() {
    let mut lab = Lab::new();
    let (_, view) = ask(&mut lab, json!({"do": "begin", "replicas": 3, "seed": 1}));
    assert!(answer_to(&view, "Why is there no leader?").contains("All wait"));
    ask(&mut lab, json!({"do": "act", "action": "crash.1"}));
    let (_, view) = ask(&mut lab, json!({"do": "act", "action": "crash.2"}));
    let answer = answer_to(&view, "Why is there no leader?");
    assert!(answer.contains("1 of the 3 voters; 2 are needed"), "{answer}");
}

#[test]
fn why_is_an_entry_not_committed() {
    let mut lab = Lab::new();
    let view = advance_until(&mut lab, |view| leader(view).is_some());
    let leader = leader(&view).expect("there is a leader");
    for id in (1..=5).filter(|id| *id != leader) {
        ask(&mut lab, json!({"do": "act", "action": format!("cut.{leader}.{id}")}));
    }
    ask(&mut lab, json!({"do": "act", "action": format!("write.{leader}")}));
    let now = view["now"].as_u64().expect("it is a number");
    let (_, view) = ask(&mut lab, json!({"do": "go", "to": now + 50_000}));
    let answer = answer_to(&view, "Why is A not committed?");
    assert!(answer.contains("1 of the 5 voters; 3 are needed"), "{answer}");
    let (kind, entry) = ask(&mut lab, json!({"do": "entry", "replica": leader, "index": 2}));
    assert_eq!(kind, "explanation");
    assert_eq!(entry["title"], "Entry 2 of term 1: A");
}

#[test]
fn why_was_a_vote_refused() {
    let mut lab = Lab::new();
    ask(&mut lab, json!({"do": "lesson", "name": "pre-vote"}));
    let view = advance_until(&mut lab, |view| view["lesson"]["step"] == 3);
    let answer = answer_to(&view, "Why does replica 3 not get all pre-votes?");
    assert!(answer.contains("Replica 2 refuses, because it hears a leader, replica 1"), "{answer}");
}

#[test]
fn why_does_a_read_wait() {
    let mut lab = Lab::new();
    ask(&mut lab, json!({"do": "lesson", "name": "read"}));
    advance_until(&mut lab, |view| view["lesson"]["step"] == 3);
    let (_, view) = ask(&mut lab, json!({"do": "act", "action": "write.1"}));
    let answer = answer_to(&view, "Why does replica 1 not answer the read?");
    assert!(answer.contains("1 of the 5 voters; 3 are needed"), "{answer}");
}

#[test]
fn every_message_is_explained() {
    for lesson in ["election", "figure-8", "snapshot", "lost-leader"] {
        let mut lab = Lab::new();
        ask(&mut lab, json!({"do": "lesson", "name": lesson}));
        advance_until(&mut lab, |view| {
            // The view says which messages are in flight.
            view["messages"].as_array().is_some_and(|messages| !messages.is_empty())
        });
        let mut explained = 0;
        for to in 0..150 {
            let (_, view) = ask(&mut lab, json!({"do": "go", "to": to * 11_000}));
            for message in view["messages"].as_array().expect("it is a list") {
                let request = json!({"do": "message", "number": message["number"]});
                let (kind, explanation) = ask(&mut lab, request);
                assert_eq!(kind, "explanation");
                assert!(explanation["section"].as_str().is_some_and(|text| text.contains('§')));
                explained += 1;
            }
        }
        assert!(explained > 50);
    }
}

#[test]
fn wrong_requests_get_a_sentence() {
    let mut lab = Lab::new();
    assert!(lab.call("hello").contains("error"));
    for request in [
        json!({"do": "begin", "replicas": 2, "seed": 1}),
        json!({"do": "lesson", "name": "cooking"}),
        json!({"do": "open", "moment": "nothing"}),
        json!({"do": "act", "action": "fly"}),
        json!({"do": "message", "number": 4711}),
        json!({"do": "entry", "replica": 1, "index": 4711}),
        json!({"do": "trace", "text": "Dear Sir or Madam"}),
        json!({"do": "trace", "text": ""}),
        json!({"do": "trace", "text": "{\"little_raft_trace\":1,\"title\":\"empty\"}"}),
        json!({"do": "trace", "text": "{\"little_raft_trace\":99,\"title\":\"new\"}"}),
        json!({"do": "trace", "text": "{\"little_raft_trace\":1,\"title\":\"x\"}\nhello"}),
    ] {
        let (kind, _) = ask(&mut lab, request.clone());
        assert_eq!(kind, "error", "{request}");
    }
}

#[test]
fn a_script_gets_advice() {
    let script = include_str!("../../../../little_raft/tests/scripts/commit_needs_a_quorum.txt");
    let (kind, error) = ask(&mut Lab::new(), json!({"do": "trace", "text": script}));
    assert_eq!(kind, "error");
    assert!(error.as_str().is_some_and(|error| error.contains("TRACE=")), "{error}");
}

/// A trace of a lesson.
fn record() -> String {
    use lab_simulation::{action::Setup, run::Run};
    let setup = Setup { replicas: 5, seed: 1, lesson: Some("lost-leader".into()) };
    let mut run = Run::new(setup);
    let mut recorder = Recorder::new("a test");
    while run.world.now < 1_500_000 {
        run.advance(run.next_event());
        let mut replicas = Vec::new();
        for node in &run.world.nodes {
            let raft = node.raft.as_ref().expect("nothing crashes");
            replicas.push(ReplicaView::of(raft, String::clone));
        }
        let mut packets = Vec::new();
        for packet in &run.world.packets {
            packets.push(little_raft_simulator::trace::Packet::of(&packet.message, String::clone));
        }
        let note = format!("step at {}", run.world.now);
        recorder.add(Duration::from_micros(run.world.now), vec![note], replicas, packets);
    }
    let mut file = Vec::new();
    recorder.write(&mut file).expect("memory can be written");
    String::from_utf8(file).expect("it is text")
}

#[test]
fn a_trace_can_be_watched() {
    let mut lab = Lab::new();
    let (kind, first) = ask(&mut lab, json!({"do": "trace", "text": record()}));
    assert_eq!(kind, "view");
    assert_eq!(first["trace"]["title"], "a test");
    let (_, last) = ask(&mut lab, json!({"do": "go", "to": first["end"]}));
    assert_eq!(last["trace"]["step"], last["trace"]["steps"]);
    assert!(leader(&last).is_some());
    let (_, before) = ask(&mut lab, json!({"do": "back"}));
    assert_eq!(
        before["trace"]["step"].as_u64(),
        last["trace"]["steps"].as_u64().map(|steps| steps - 1)
    );
    let (_, after) = ask(&mut lab, json!({"do": "go", "to": before["next"]}));
    assert_eq!(after, last);
    let (kind, _) = ask(&mut lab, json!({"do": "act", "action": "write.1"}));
    assert_eq!(kind, "error");
}

#[test]
fn a_corrupt_trace_does_no_harm() {
    let whole = record();
    let lines: Vec<&str> = whole.lines().collect();
    for corrupt in (1..lines.len()).step_by(97) {
        // Try three kinds of damage: a missing line, huge numbers, and a truncated end.
        let mut without = lines.clone();
        without.remove(corrupt);
        let great = whole.replace(":2", ":18446744073709551615");
        for text in [without.join("\n"), great, whole[..whole.len() - corrupt].to_string()] {
            let mut lab = Lab::new();
            let (kind, view) = ask(&mut lab, json!({"do": "trace", "text": text}));
            if kind == "view" {
                ask(&mut lab, json!({"do": "go", "to": view["end"]}));
                ask(&mut lab, json!({"do": "entry", "replica": 1, "index": 1}));
            }
        }
    }
}
