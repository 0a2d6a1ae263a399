//! The notation for replicas, entries and messages in a script. Anything that we print can be
//! parsed again.

use super::{Body, Entry};
use little_raft::{LogId, Membership, ReplicaID, Snapshot};
use std::{collections::BTreeSet, str::FromStr, sync::Arc, time::Duration};

/// The words of a command. Anything in brackets or braces counts as one word.
pub(crate) struct Words(Vec<String>);

impl Words {
    pub(crate) fn new(line: &str) -> Self {
        let mut words = vec![String::new()];
        let mut depth = 0;
        for letter in line.chars() {
            match letter {
                '[' | '{' => depth += 1,
                ']' | '}' => depth -= 1,
                _ => {}
            }
            if letter == ' ' && depth == 0 {
                words.push(String::new());
            } else if let Some(word) = words.last_mut() {
                word.push(letter);
            }
        }
        words.retain(|word| !word.is_empty());
        Words(words)
    }

    /// The word at a position. The first one is the name of the command.
    pub(crate) fn get(&self, position: usize) -> &str {
        self.0.get(position).unwrap_or_else(|| panic!("word {position} is missing"))
    }

    /// The words from a position on.
    pub(crate) fn from(&self, position: usize) -> &[String] {
        &self.0[position.min(self.0.len())..]
    }

    pub(crate) fn has(&self, word: &str) -> bool {
        self.0.iter().any(|other| other == word)
    }

    /// The value after `name=`.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// All words like `n3`.
    pub(crate) fn replicas(&self) -> Vec<ReplicaID> {
        self.0.iter().filter_map(|word| word.strip_prefix('n')?.parse().ok()).collect()
    }

    /// The words inside the square brackets, if there are any.
    fn in_brackets(&self) -> Words {
        let word = self.0.iter().find_map(|word| word.strip_prefix('[')?.strip_suffix(']'));
        Words::new(word.unwrap_or_default())
    }

    /// Entries like `[1@1..4@1 5@2=a 6@2=b+c 7@2={n1 n2}]`, with their indices.
    pub(crate) fn entries(&self) -> Vec<(LogId, Entry)> {
        let mut entries = Vec::new();
        for word in self.in_brackets().0 {
            let (ids, content) = word.split_once('=').unwrap_or((&word, ""));
            let (first, last) = ids.split_once("..").unwrap_or((ids, ids));
            let term = parse_id(first).term;
            for index in parse_id(first).index..=parse_id(last).index {
                let id = LogId { term, index };
                let mut membership = None;
                let mut transitions = Vec::new();
                if content.starts_with('{') {
                    membership = Some(Arc::new(parse_membership(content)));
                } else if content.is_empty() {
                    transitions.push(show_id(id));
                } else {
                    transitions.extend(content.split('+').map(String::from));
                }
                let transitions = Arc::new(transitions);
                entries.push((id, Entry { term, transitions, membership }));
            }
        }
        entries
    }

    /// The configuration in braces, like `{n1 n2 n4 outgoing n1 n2 n3 learners n5}`.
    pub(crate) fn membership(&self) -> Membership {
        let word = self.0.iter().find(|word| word.starts_with('{'));
        parse_membership(word.expect("a configuration in braces"))
    }

    /// Parses the body of a message, in the same notation that we print.
    pub(crate) fn body(&self, position: usize, sent_at: Duration) -> Body {
        let id =
            |name| parse_id(self.value(name).unwrap_or_else(|| panic!("`{name}=` is missing")));
        let commit = self.value("commit").map_or(0, parse);
        match self.get(position) {
            "RequestVote" => Body::RequestVote {
                last: id("last"),
                pre_vote: self.has("pre_vote"),
                early: self.has("early"),
            },
            "Vote" => Body::Vote { pre_vote: self.has("pre_vote") },
            "Append" => {
                let prev = id("prev");
                let mut entries = Vec::new();
                for (id, entry) in self.entries() {
                    entries.push(entry);
                    assert_eq!(id.index, prev.index + entries.len(), "the entries follow `prev`");
                }
                Body::Append { prev, entries, commit, sent_at }
            }
            "InstallSnapshot" => {
                let last = parse_id(self.get(position + 1));
                let snapshot = Snapshot {
                    last_included_index: last.index,
                    last_included_term: last.term,
                    data: self.in_brackets().0,
                };
                let membership = Arc::new(self.membership());
                Body::InstallSnapshot { snapshot, membership, sent_at }
            }
            "AppendResponse" => Body::AppendResponse {
                success: self.has("accepts"),
                last: id("last"),
                commit,
                sent_at,
            },
            "TimeoutNow" => Body::TimeoutNow,
            "NewerTerm" => Body::NewerTerm,
            other => panic!("`{other}` is not a message"),
        }
    }
}

pub(crate) fn parse<N: FromStr>(text: &str) -> N {
    text.parse().unwrap_or_else(|_| panic!("`{text}` is not a number"))
}

pub(crate) fn parse_replica(text: &str) -> ReplicaID {
    let number = text.strip_prefix('n').unwrap_or_else(|| panic!("`{text}` is not a replica"));
    parse(number)
}

/// An entry's index and term, like `5@2`.
fn parse_id(text: &str) -> LogId {
    let (index, term) = text.split_once('@').unwrap_or_else(|| panic!("`{text}` has no term"));
    LogId { term: parse(term), index: parse(index) }
}

fn parse_membership(text: &str) -> Membership {
    let mut membership = Membership::default();
    let mut group = &mut membership.voters;
    for word in text.trim_matches(['{', '}']).split(' ').filter(|word| !word.is_empty()) {
        match word {
            "outgoing" => group = &mut membership.outgoing,
            "learners" => group = &mut membership.learners,
            _ => {
                group.insert(parse_replica(word));
            }
        }
    }
    membership
}

pub(crate) fn show_id(id: LogId) -> String {
    format!("{}@{}", id.index, id.term)
}

/// Formats the entries after `prev`. Consecutive entries with no content are shown as a range.
pub(crate) fn show_entries(prev: LogId, entries: &[Entry]) -> String {
    let mut words = Vec::new();
    let mut range: Vec<String> = Vec::new();
    let mut range_term = 0;
    for (index, entry) in (prev.index + 1..).zip(entries) {
        let id = show_id(LogId { term: entry.term, index });
        let says_nothing = *entry.transitions == [id.clone()];
        if !says_nothing || entry.term != range_term {
            words.extend(show_range(&range));
            range.clear();
        }
        if says_nothing {
            range_term = entry.term;
            range.push(id);
        } else if !entry.transitions.is_empty() {
            // A leader's first entry also repeats the membership, which we don't show.
            words.push(format!("{id}={}", entry.transitions.join("+")));
        } else if let Some(membership) = &entry.membership {
            words.push(format!("{id}={}", show_membership(membership)));
        }
    }
    words.extend(show_range(&range));
    words.join(" ")
}

fn show_range(ids: &[String]) -> Option<String> {
    match ids {
        [] => None,
        [first, _, .., last] => Some(format!("{first}..{last}")),
        _ => Some(ids.join(" ")),
    }
}

pub(crate) fn show_membership(membership: &Membership) -> String {
    let mut words = Vec::new();
    let Membership { voters, outgoing, learners, .. } = membership;
    for (name, group) in [("", voters), ("outgoing", outgoing), ("learners", learners)] {
        if !group.is_empty() && !name.is_empty() {
            words.push(name.to_string());
        }
        words.extend(show_replicas(group));
    }
    format!("{{{}}}", words.join(" "))
}

fn show_replicas(ids: &BTreeSet<ReplicaID>) -> Vec<String> {
    ids.iter().map(|id| format!("n{id}")).collect()
}

pub(crate) fn show_body(body: &Body) -> String {
    match body {
        Body::RequestVote { last, pre_vote, early } => {
            let mut text = format!("RequestVote last={}", show_id(*last));
            if *pre_vote {
                text += " pre_vote";
            }
            if *early {
                text += " early";
            }
            text
        }
        Body::Vote { pre_vote: true } => "Vote pre_vote".into(),
        Body::Vote { pre_vote: false } => "Vote".into(),
        Body::Append { prev, entries, commit, .. } if entries.is_empty() => {
            format!("Append prev={} commit={commit}", show_id(*prev))
        }
        Body::Append { prev, entries, commit, .. } => {
            let entries = show_entries(*prev, entries);
            format!("Append prev={} [{entries}] commit={commit}", show_id(*prev))
        }
        Body::InstallSnapshot { snapshot, membership, .. } => {
            let last = show_id(snapshot.last());
            let data = snapshot.data.join(" ");
            format!("InstallSnapshot {last} [{data}] {}", show_membership(membership))
        }
        Body::AppendResponse { success, last, commit, .. } => {
            let response = if *success { "accepts" } else { "rejects" };
            format!("AppendResponse {response} last={} commit={commit}", show_id(*last))
        }
        Body::TimeoutNow => "TimeoutNow".into(),
        Body::NewerTerm => "NewerTerm".into(),
        Body::Recover { .. } => "Recover".into(),
        Body::Recovered { floor, .. } => format!("Recovered floor={}", show_id(*floor)),
        _ => format!("{body:?}"),
    }
}
