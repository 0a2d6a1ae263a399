//! The requests of the page.

use lab::simulation::lab::Lab;
use serde_json::{Value, json};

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
    assert!(answer.contains("No voter can reach a quorum") && answer.contains("Replica 2 is down"));
}

#[test]
fn the_only_voter_that_reaches_a_quorum_may_be_too_far_behind() {
    let moment = "5~1~~400001.cut.2.5~400002.cut.5.2~400003.write.2~1002207.crash.2\
                  ~1002208.cut.1.3~1002210.cut.1.4~1002212.cut.3.4~@5000000";
    let (_, view) = ask(&mut Lab::new(), json!({"do": "open", "moment": moment}));
    let answer = answer_to(&view, "Why is there no leader?");
    assert!(answer.contains("Only replica 5 can reach a quorum, and its log is"), "{answer}");
}

#[test]
fn a_replica_can_only_be_added_once_the_previous_one_is_a_member() {
    // After a write, the first request has to wait for the leader's fsync.
    for moment in ["5~1~~400000.add~@400000", "5~1~~399999.write.2~400000.add~@400000"] {
        let mut lab = Lab::new();
        let (_, view) = ask(&mut lab, json!({"do": "open", "moment": moment}));
        assert_eq!(view["can_add"], false, "{moment}");
        advance_until(&mut lab, |view| view["can_add"] == true);
        ask(&mut lab, json!({"do": "act", "action": "add"}));
        let (_, view) = ask(&mut lab, json!({"do": "go", "to": 2_000_000}));
        assert_eq!(view["machines"][6]["members"]["learners"], json!([6, 7]), "{moment}");
        assert_eq!(view["can_add"], false, "there is no room for an eighth replica");
    }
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
    assert!(answer.contains("1 of the 5 voters, of which a quorum is 3"), "{answer}");
    let (kind, entry) =
        ask(&mut lab, json!({"do": "entry", "replica": leader, "id": {"index": 2, "term": 1}}));
    assert_eq!(kind, "explanation");
    assert_eq!(entry["title"], "Entry 2 of term 1: A");
}

#[test]
fn why_was_a_vote_refused() {
    let mut lab = Lab::new();
    ask(&mut lab, json!({"do": "lesson", "name": "pre-vote"}));
    let view = advance_until(&mut lab, |view| view["lesson"]["step"] == 3);
    let answer = answer_to(&view, "Why has replica 3 not won the pre-vote?");
    assert!(answer.contains("Replica 1 would refuse, because it is the leader"), "{answer}");
}

#[test]
fn why_does_a_read_wait() {
    let mut lab = Lab::new();
    ask(&mut lab, json!({"do": "lesson", "name": "read"}));
    let view = advance_until(&mut lab, |view| view["lesson"]["step"] == 6);
    let answer = answer_to(&view, "Why does replica 1 not answer the read?");
    assert!(answer.contains("1 of the 5 voters, of which a quorum is 3"), "{answer}");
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
        json!({"do": "entry", "replica": 9, "id": {"index": 1, "term": 1}}),
    ] {
        let (kind, _) = ask(&mut lab, request.clone());
        assert_eq!(kind, "error", "{request}");
    }
}
