//! Collects etcd's settings from its command line, its variables or its configuration file, by the
//! same rules as etcd. `flags.txt` says which flags exist, and which of them we ignore or refuse.

use crate::config::Url;
use crate::yaml::{self, YamlError};
use little_raft_admin::escape;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// An entry of `flags.txt`.
struct Rule {
    name: &'static str,
    is_boolean: bool,
    /// A value that asks for what kv does anyway.
    harmless: &'static str,
    /// The heading of the flag's paragraph.
    treatment: &'static str,
}

fn rule_for(flag: &str) -> Option<Rule> {
    let flag = flag.strip_prefix("experimental-").unwrap_or(flag);
    for paragraph in include_str!("flags.txt").split("\n\n").skip(1) {
        let (treatment, entries) = paragraph.split_once('\n')?;
        for entry in entries.split_whitespace() {
            let (name, harmless) = entry.split_once(['=', '?']).unwrap_or((entry, ""));
            if name == flag {
                return Some(Rule { name, is_boolean: entry.ends_with('?'), harmless, treatment });
            }
        }
    }
    None
}

/// etcd's settings, by the names of their flags. The errors say what is wrong, and what to do.
#[derive(Debug, Default)]
pub struct Flags {
    values: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
}

impl Flags {
    /// Parses the arguments and the environment. If they name a configuration file, we get its text
    /// from `read`, and it replaces them both.
    ///
    /// # Errors
    /// Fails if a flag is unknown or malformed, or is also set by its variable.
    pub fn parse(
        words: &[String], variables: impl Iterator<Item = (String, String)>,
        read: impl FnOnce(&str) -> std::io::Result<String>,
    ) -> Result<Flags, String> {
        let mut flags = Flags::default();
        flags.add_words(words)?;
        if ["version", "help", "h"].iter().any(|flag| flags.is_on(flag)) {
            return Ok(flags);
        }
        let variables: BTreeMap<_, _> = variables.filter(|(_, value)| !value.is_empty()).collect();
        let file = variables.get("ETCD_CONFIG_FILE").map(String::as_str);
        let Some(file) = flags.get("config-file").or(file) else {
            return flags.add_variables(&variables).map(|()| flags);
        };
        let text = read(file).map_err(|error| format!("cannot read {file}: {error}"))?;
        let settings = yaml::parse(&text).map_err(|YamlError { line, reason }| {
            let line = line.map(|line| format!("line {line}: ")).unwrap_or_default();
            format!("{}: {line}{reason}", escape(file))
        })?;
        let warnings = vec![format!("as in etcd, {file} replaces all flags and variables")];
        let mut flags = Flags { warnings, ..Flags::default() };
        flags.add_settings(None, &settings).map(|()| flags)
    }

    fn add_words(&mut self, words: &[String]) -> Result<(), String> {
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (flag, value) = word.split_once('=').map_or((word, None), |(a, b)| (a, Some(b)));
            let rule = flag.strip_prefix("--").or(flag.strip_prefix('-')).and_then(rule_for);
            let rule = rule.ok_or_else(|| format!("{flag} is not a flag of etcd; see --help"))?;
            let value = value.or(rule.is_boolean.then_some("true")).or_else(|| words.next());
            self.set(&rule, value.ok_or_else(|| format!("{flag} needs a value"))?)?;
        }
        Ok(())
    }

    fn add_variables(&mut self, variables: &BTreeMap<String, String>) -> Result<(), String> {
        for (variable, value) in variables {
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            let rule = rule_for(&name.to_lowercase().replace('_', "-"));
            // Images set ETCD_VERSION for their own use, and etcd 3.6 ignores ETCD_ENABLE_V2.
            match rule.filter(|rule| !["version", "help", "h", "enable-v2"].contains(&rule.name)) {
                None => self.warnings.push(format!("ignoring the unknown variable {variable}")),
                Some(Rule { name, .. }) if self.values.contains_key(name) => {
                    return Err(format!("both {variable} and --{name} are set; remove one"));
                }
                Some(rule) => self.set(&rule, value)?,
            }
        }
        Ok(())
    }

    /// Adds the top level of a configuration file, or the section for the TLS of one `side`.
    fn add_settings(&mut self, side: Option<&str>, map: &Map<String, Value>) -> Result<(), String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), String::from);
        for (key, value) in map {
            let value = match value {
                Value::Null => continue,
                Value::Object(section) if key != "socket-options" => {
                    self.add_settings(key.split('-').next(), section)?;
                    continue;
                }
                Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
                Value::Number(number) if key.ends_with("notify-interval") => format!("{number}ns"),
                value => text(value),
            };
            let flag = match side {
                Some(side) if key.starts_with("allowed-") => format!("{side}-cert-{key}"),
                Some("peer") => format!("peer-{key}"),
                _ => key.clone(),
            };
            // The sample file of etcd 3.5 has `enable-v2: true`, which etcd 3.6 ignores as well.
            match rule_for(&flag).filter(|rule| rule.name != "enable-v2") {
                Some(rule) => self.set(&rule, &value)?,
                None if side.is_some() && !value.is_empty() => {
                    return Err(format!("kv cannot honour the setting {flag}; remove it"));
                }
                None => self.warnings.push(format!("ignoring the unknown setting {flag}")),
            }
        }
        Ok(())
    }

    fn set(&mut self, rule: &Rule, value: &str) -> Result<(), String> {
        let value = match value.to_lowercase().as_str() {
            _ if !rule.is_boolean => value,
            "1" | "t" | "true" => "true",
            "0" | "f" | "false" => "false",
            _ => return Err(format!("--{} must be true or false", rule.name)),
        };
        self.values.insert(rule.name, value.into());
        Ok(())
    }

    /// Fails if we refuse one of the flags, and otherwise returns a warning for each that we ignore.
    pub(super) fn check(&self) -> Result<Vec<String>, String> {
        let mut warnings = self.warnings.clone();
        for (name, value) in &self.values {
            let Some(Rule { treatment, harmless, .. }) = rule_for(name) else { continue };
            match treatment.split_once(": ") {
                Some(("ignored", reason)) => warnings.push(format!("ignoring --{name}: {reason}")),
                Some((_, advice)) if !["", "false", harmless].contains(&value.as_str()) => {
                    return Err(format!("--{name} is not supported: {advice}"));
                }
                _ => {}
            }
        }
        Ok(warnings.iter().map(|warning| escape(warning)).collect())
    }

    /// The value of a flag, or `None` if it is absent or empty.
    pub fn get(&self, flag: &str) -> Option<&str> {
        debug_assert!(rule_for(flag).is_some(), "{flag} is missing from flags.txt");
        self.values.get(flag).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Whether a boolean flag is set to true.
    pub fn is_on(&self, flag: &str) -> bool {
        self.get(flag) == Some("true")
    }

    /// The name of the member.
    pub fn name(&self) -> &str {
        self.get("name").unwrap_or("default")
    }

    /// etcd's data directory, of which kv uses a subdirectory.
    pub fn data_dir(&self) -> PathBuf {
        self.get("data-dir").map_or_else(|| format!("{}.etcd", self.name()).into(), PathBuf::from)
    }

    /// The value of a numeric flag. As in etcd, 0 asks for the default, and so gives `None`.
    pub(super) fn number<N: std::str::FromStr>(&self, flag: &str) -> Result<Option<N>, String> {
        let text = self.get(flag).filter(|text| !text.trim_matches('0').is_empty());
        text.map(str::parse).transpose().map_err(|_| format!("--{flag} is not a valid number"))
    }

    pub(super) fn urls(&self, flag: &str, default: &str) -> Result<Vec<Url>, String> {
        let urls = list(self.get(flag).unwrap_or(default)).map(Url::try_from);
        urls.collect::<Result<_, _>>().map_err(|error| format!("--{flag}: {error}"))
    }
}

/// Splits a list at its commas. The result is only empty if `text` is.
pub(super) fn list(text: &str) -> impl Iterator<Item = String> {
    text.split_terminator(',').map(|item| item.trim().to_string())
}
