//! A web page for each state, with a link for each step that can follow it.
//!
//! A page's address is the numbers of the steps that lead to it, such as `/2/0/1`. So the server
//! keeps nothing, and needs no fingerprints, which symmetric states would share.

use crate::input::Input;
use crate::model::{Action, ClusterModel};
use crate::state::State;
use stateright::Model;

const TEMPLATE: &str = include_str!("explore.html");

/// The page at this address, or `None` if no steps lead there.
pub fn page(model: &ClusterModel, address: &str) -> Option<String> {
    let mut state = model.init_states().pop()?;
    let mut url = String::new();
    let mut path = link("/", "the beginning");
    let address = address.split_once('?').map_or(address, |(address, _query)| address);
    for number in address.split('/').filter(|part| !part.is_empty()) {
        let number: usize = number.parse().ok()?;
        let (action, next) = steps(model, &state).into_iter().nth(number)?;
        url += &format!("/{number}");
        path += &link(&url, &format!("{action:?}"));
        state = next;
    }
    let mut next = String::new();
    let mut faults = String::new();
    for (number, (action, _)) in steps(model, &state).iter().enumerate() {
        let list = if is_fault(action) { &mut faults } else { &mut next };
        *list += &link(&format!("{url}/{number}"), &format!("{action:?}"));
    }
    // Most steps come with two variants that crash, which would bury the ordinary ones.
    if !faults.is_empty() {
        faults = format!("<details><summary>Inject a fault</summary><ul>\n{faults}</ul></details>");
    }
    let mut facts = model.properties();
    facts.retain(|property| (property.condition)(model, &state));
    let facts = Vec::from_iter(facts.iter().map(|property| property.name)).join("; ");
    let state = escape(&format!("{state:?}\ntrue in this state: {facts}"));
    let page = TEMPLATE.replace("{state}", &state).replace("{path}", &path);
    Some(page.replace("{next}", &next).replace("{faults}", &faults))
}

fn is_fault(action: &Action) -> bool {
    match action {
        Action::Iteration(id, Input::Message(packet), None) => packet.message.to_id != *id,
        Action::Iteration(_, _, crash) => crash.is_some(),
        Action::Crash(_) | Action::Wipe(_) | Action::Drop(_) | Action::Duplicate(_) => true,
    }
}

fn steps(model: &ClusterModel, state: &State) -> Vec<(Action, State)> {
    let mut actions = Vec::new();
    model.actions(state, &mut actions);
    let step = |action: Action| Some((action.clone(), model.next_state(state, action)?));
    actions.into_iter().filter_map(step).collect()
}

fn link(url: &str, text: &str) -> String {
    format!("<li><a href=\"{url}\">{}</a></li>\n", escape(text))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
