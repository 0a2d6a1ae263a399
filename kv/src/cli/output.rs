//! What commands print: text for people, or JSON for programs.

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use kv::proto::etcdserverpb::KeyValue;
use serde::Serialize;
use serde_json::{Map, Value};
use std::io::{Result, Write, stdout};
use std::time::Duration;

/// The format of the output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Text for people to read
    #[default]
    Text,
    /// One JSON value per line, for programs
    Json,
}

impl Output {
    /// Prints either `json` or the result of `text`, depending on the format.
    pub(crate) fn print(self, json: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        match self {
            Output::Json => {
                let line = serde_json::to_string(json).map_err(std::io::Error::other)?;
                writeln!(stdout(), "{line}")
            }
            Output::Text => writeln!(stdout(), "{}", text().trim_end_matches('\n')),
        }
    }
}

/// Formats a table, and aligns the columns in `numbers` to the right.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>], numbers: &[usize]) -> String {
    let mut all = vec![Vec::from_iter(headings.iter().map(ToString::to_string))];
    all.extend(
        rows.iter().map(|row| row.iter().map(|cell| little_raft_admin::escape(cell)).collect()),
    );
    little_raft_admin::table(&all, numbers).join("\n")
}

/// A key-value pair as JSON. A key or value that is not valid UTF-8 goes into `key_base64` or
/// `value_base64` instead.
pub(crate) fn json_entry(kv: &KeyValue) -> Value {
    let mut entry = Map::new();
    for (name, bytes) in [("key", &kv.key), ("value", &kv.value)] {
        match std::str::from_utf8(bytes) {
            Ok(text) => entry.insert(name.to_string(), text.into()),
            Err(_) => entry.insert(format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into()),
        };
    }
    entry.insert("revision".to_string(), kv.mod_revision.into());
    if kv.lease != 0 {
        entry.insert("lease".to_string(), kv.lease.into());
    }
    Value::Object(entry)
}

/// A progress indicator, which is only drawn on a terminal.
pub(crate) fn spinner(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_spinner());
    let spinner = ProgressBar::new_spinner().with_style(style);
    spinner.enable_steady_tick(Duration::from_millis(100));
    spinner
}
