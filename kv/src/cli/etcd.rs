//! `kv etcd`: reads what [`kv::etcd`] needs for its translation, and runs the node like `kv serve`.

use crate::cli::failure::Failure;
use crate::cli::serve::{Threads, run_node};
use clap::Args;
use kv::config::ETCD_VERSION;
use kv::etcd::{Flags, Identity, take_over_restore, translate};
use std::cell::OnceCell;
use std::ffi::OsString;
use std::io::{Write, stdout};

#[derive(Args)]
pub(crate) struct Etcd {
    #[command(flatten)]
    pub(crate) threads: Threads,
    /// etcd's flags; `kv etcd --help` lists them
    words: Vec<String>,
    /// We need the flags twice, but `--config-file` may be a pipe, which can only be read once.
    #[arg(skip)]
    flags: OnceCell<Result<Flags, String>>,
}

/// The program's arguments, with `--` in front of etcd's flags, so that clap leaves them alone.
pub(crate) fn arguments() -> Vec<OsString> {
    let mut words: Vec<_> = std::env::args_os().collect();
    if words.first().is_some_and(|program| std::path::Path::new(program).ends_with("etcd")) {
        words.insert(1, "etcd".into());
    }
    if words.get(1).is_some_and(|command| command == "etcd") {
        words.insert(2, "--".into());
    }
    words
}

impl Etcd {
    fn flags(&self) -> &Result<Flags, String> {
        self.flags.get_or_init(|| {
            let text = |it: OsString| it.to_string_lossy().into_owned();
            let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
            Flags::parse(&self.words, variables, |path| kv::yaml::read(path.as_ref()))
        })
    }

    pub(crate) fn log_level(&self) -> &str {
        match self.flags().as_ref().ok().and_then(|flags| flags.get("log-level")) {
            Some(level @ ("debug" | "warn" | "error")) => level,
            Some("dpanic" | "panic" | "fatal") => "error",
            _ => "info",
        }
    }
}

pub(crate) async fn etcd(etcd: Etcd) -> Result<(), Failure> {
    let flags = etcd.flags().as_ref().map_err(Failure::usage)?;
    if flags.is_on("version") {
        let own = env!("CARGO_PKG_VERSION");
        return Ok(writeln!(stdout(), "etcd Version: {ETCD_VERSION}\nkv Version: {own}")?);
    }
    if flags.is_on("help") || flags.is_on("h") {
        return Ok(stdout().write_all(include_bytes!("../../docs/etcd-flags.md"))?);
    }
    let dir = flags.data_dir();
    let unusable = |error| Failure::other(format!("cannot use {}: {error}", dir.display()));
    take_over_restore(&dir).map_err(unusable)?;
    let known = Identity::load(&dir).map_err(unusable)?;
    let translation = translate(flags, known.as_ref()).map_err(Failure::usage)?;
    for warning in &translation.warnings {
        log::warn!("{warning}");
    }
    translation.identity.save(&dir).map_err(unusable)?;
    run_node(translation.config, flags.name()).await
}
