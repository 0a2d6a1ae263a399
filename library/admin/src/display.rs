//! What a command prints.

use crate::table::table;
use crate::text::{escape, escape_lines};
use indicatif::{DecimalBytes, ProgressBar, ProgressStyle};
use jiff::Timestamp;
use little_raft_cluster::backup::{BackupInfo, Inspection};
use little_raft_cluster::health::{Health, MemberHealth, SnapshotProgress};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// The result of a command, as text for people and as JSON for programs.
pub(crate) struct Report {
    pub(crate) text: String,
    pub(crate) json: Value,
    pub(crate) is_success: bool,
}

impl Report {
    pub(crate) fn done(text: String) -> Report {
        Report { json: json!({ "done": text }), text, is_success: true }
    }
}

/// A progress bar on stderr. The bar is hidden unless stderr is a terminal, and cleared when it is
/// dropped.
pub(crate) struct Bar {
    pub(crate) inner: ProgressBar,
}

impl Bar {
    pub(crate) fn new(message: String) -> Bar {
        let bar = Bar { inner: ProgressBar::new_spinner() };
        bar.show(message, None);
        bar.inner.enable_steady_tick(Duration::from_millis(100));
        bar
    }

    /// Shows a message. If `bytes` is set, also shows the bytes done and, if known, the total.
    pub(crate) fn show(&self, message: String, bytes: Option<(u64, Option<u64>)>) {
        let template = match bytes {
            None => "{spinner} {msg} ({elapsed})",
            Some((_, None)) => "{spinner} {msg}: {decimal_bytes}",
            Some((_, Some(_))) => "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}",
        };
        let (done, total) = bytes.unwrap_or_default();
        self.inner.set_style(ProgressStyle::with_template(template).expect("these are valid"));
        self.inner.set_length(total.unwrap_or(u64::MAX));
        self.inner.set_position(done);
        self.inner.set_message(message);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.inner.finish_and_clear();
    }
}

fn describe_progress(progress: &SnapshotProgress) -> String {
    let total = progress.total.map(|total| format!(" of {}", DecimalBytes(total)));
    let done = DecimalBytes(progress.bytes);
    let idle = match progress.idle.as_secs() {
        0 => String::new(),
        seconds => format!(", none in the last {seconds} s"),
    };
    format!(
        "{}: {done}{} in {} s{idle}",
        progress.task,
        total.unwrap_or_default(),
        progress.age.as_secs()
    )
}

/// One line that says what a replica is doing, and why.
pub(crate) fn headline(group: &str, health: &Health) -> String {
    let Health { address, phase, reason, .. } = health;
    let colon = if reason.is_empty() { "" } else { ": " };
    escape(&format!("{group} at {address} is {phase}{colon}{reason}"))
}

pub(crate) fn describe_health(group: &str, health: &Health) -> String {
    let mut lines = vec![headline(group, health)];
    if !health.members.is_empty() {
        let verdict = if health.can_spare_a_voter { "one voter may" } else { "no voter may" };
        lines.push(format!("  term {}, commit {}; {verdict} go down", health.term, health.commit));
        let headings = ["ADDRESS", "ROLE", "PHASE", "STORED", "APPLIED", ""].map(String::from);
        let members = health.members.iter().map(|member| cells(member, health));
        let rows = Vec::from_iter([headings].into_iter().chain(members).map(Vec::from));
        lines.extend(table(&rows, &[3, 4]).iter().map(|line| format!("  {line}")));
    }
    lines.extend(health.members.iter().filter_map(describe_promotion));
    lines.extend(health.members.iter().filter_map(describe_check));
    lines.extend(health.details.iter().map(|detail| format!("  {detail}")));
    lines.extend(health.progress.iter().map(|it| format!("  it is {}", describe_progress(it))));
    lines.extend(health.warnings.iter().map(|warning| format!("  warning: it {warning}")));
    escape_lines(lines)
}

fn describe_promotion(member: &MemberHealth) -> Option<String> {
    let promotion = member.promotion?;
    Some(format!(
        "  {} gets a vote once it is serving: asked {} s ago, last progress {} s ago",
        member.address,
        promotion.age.as_secs(),
        promotion.idle.as_secs()
    ))
}

/// Explains why the member's latest state comparison keeps `wait` from succeeding, if it does.
fn describe_check(member: &MemberHealth) -> Option<String> {
    let address = &member.address;
    match member.last_check {
        None if member.is_ready() => {
            Some(format!("  {address} has not been compared with the others since its start"))
        }
        Some(check) if check.differs => {
            Some(format!("  {address} has found a difference at log index {}", check.index))
        }
        _ => None,
    }
}

fn cells(member: &MemberHealth, health: &Health) -> [String; 6] {
    let role = match member.is_voter {
        true if health.leader.as_ref() == Some(&member.address) => "leader",
        true => "voter",
        false => "learner",
    };
    let index = |index| if index == 0 { "-".into() } else { format!("{index}") };
    [
        member.address.clone(),
        role.into(),
        member.phase.to_string(),
        index(member.stored),
        index(member.applied),
        member.progress.as_ref().map(describe_progress).unwrap_or_default(),
    ]
}

pub(crate) fn describe_inspection(group: &str, found: &Inspection) -> String {
    let Inspection { address, last, commit, .. } = found;
    let mut lines = vec![
        format!("{group} at {address} is intact"),
        format!("  members: {}", found.members.join(", ")),
        format!("  last entry: term {}, index {}; commit {commit} or more", last.term, last.index),
        format!("  snapshot: {}", DecimalBytes(found.snapshot_bytes)),
    ];
    lines.extend(found.fenced.map(|reason| format!("  {reason}")));
    lines.extend(found.has_diverged.then(|| "  its state has diverged".into()));
    lines.extend(
        found.fatal_command.as_ref().map(|command| format!("  it died while it applied {command}")),
    );
    escape_lines(lines)
}

pub(crate) fn describe_backup(path: &Path, info: BackupInfo, bytes: u64) -> Report {
    let taken_at = Timestamp::UNIX_EPOCH.checked_add(info.taken_at).unwrap_or(Timestamp::MAX);
    let date = format!("{taken_at:.0}");
    let mut lines = vec![
        format!("{} is an intact backup", path.display()),
        format!("  taken at: {date}"),
        format!("  size: {}", DecimalBytes(bytes)),
    ];
    lines.extend(info.version.map(|version| format!("  version: {version}")));
    let json = json!({ "taken_at": date, "bytes": bytes, "version": info.version });
    Report { text: escape_lines(lines), json, is_success: true }
}
