//! The commands that work on files.

use crate::admin_dir::{AdminDir, has_data};
use crate::display::{Bar, Report, describe_backup, describe_inspection};
use crate::text::escape;
use little_raft_cluster::backup::{self, BackupTarget, Recovery, list_groups};
use little_raft_cluster::{Store, StoreResult};
use rustix::process::geteuid;
use serde_json::{Map, json};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Whether a path stands for standard input or output.
pub(crate) fn is_dash(path: &Path) -> bool {
    path == Path::new("-")
}

/// Puts a copy of the backup where [`Admin::start`](crate::Admin::start) looks for one, provided
/// that a new store can load it.
pub(crate) fn restore<S: Store>(
    dir: &Path, group: &str, backup: &Path, mut open: impl FnMut(&Path) -> StoreResult<S>,
) -> StoreResult<Report> {
    check_restorable(dir, group).map_err(|reason| format!("{} {reason}", dir.display()))?;
    let bar = Bar::new("opening the backup".into());
    // The backup may be a pipe, so we only read it once.
    let original: Box<dyn Read> = if is_dash(backup) {
        Box::new(io::stdin())
    } else {
        Box::new(
            File::open(backup)
                .map_err(|error| format!("cannot read {}: {error}", backup.display()))?,
        )
    };
    let cannot_copy = |error| format!("cannot copy the backup into {}: {error}", dir.display());
    let admin_dir = AdminDir::create(dir).map_err(cannot_copy)?;
    let scratch = admin_dir.scratch().map_err(cannot_copy)?;
    let copy = scratch.path().join("backup");
    bar.show("copying the backup".into(), Some((0, None)));
    backup::copy(bar.inner.wrap_read(original), &copy).map_err(cannot_copy)?;

    bar.show("loading the backup as a test".into(), None);
    if backup::verify(&copy).is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
        let text = "this backup is damaged or truncated: use another one";
        return Err(text.into());
    }
    let test_dir = admin_dir.scratch()?;
    backup::restore(&copy, &mut open(test_dir.path())?).map_err(|error| {
        format!("nothing was restored, because this release cannot load the backup: {error}")
    })?;
    admin_dir.stage_backup(group, &copy).map_err(cannot_copy)?;
    Ok(Report::done(format!("the next start in {} restores {group}", dir.display())))
}

fn check_restorable(dir: &Path, group: &str) -> StoreResult<()> {
    // A running program has already looked for a backup, and may bootstrap the group without our
    // backup at any moment.
    if AdminDir::open(dir).is_ok_and(|admin_dir| admin_dir.has_listener()) {
        return Err("is in use: stop its program first".into());
    }
    let owned = fs::metadata(dir.join("admin")).or_else(|_| fs::metadata(dir));
    if geteuid().is_root() && owned.is_ok_and(|metadata| metadata.uid() != 0) {
        return Err(
            "belongs to a user who could not read root's files: run this command as that user"
                .into(),
        );
    }
    if has_data(dir, group).map_err(|error| format!("cannot have this group: {error}"))? {
        let advice = "move that data away first, because a restore never replaces existing data";
        return Err(format!("has data of {group}: {advice}").into());
    }
    Ok(())
}

pub(crate) fn recover<S: Store>(
    dirs: &[PathBuf], group: Option<&str>, backup: &Path, may_overwrite: bool, recovery: Recovery,
    open: impl FnMut(&Path) -> StoreResult<S>,
) -> StoreResult<Report> {
    // If the operator has left out the backup's path, we would mistake the first directory for it.
    if backup.is_dir() {
        return Err(format!("{} is a directory: name the backup first", backup.display()).into());
    }
    let group = match (group, &groups_in(&dirs[0])?[..]) {
        (Some(group), _) => group.to_string(),
        (None, [only]) => only.clone(),
        (None, all) => return Err(format!("choose among {all:?} with --group").into()),
    };
    let bar = Bar::new("applying the log".into());
    let recovered = backup::recover(dirs, &group, recovery, open)?;
    bar.show("writing the backup".into(), None);
    recovered.write_backup_to(BackupTarget::create(backup)?.overwriting(may_overwrite))?;
    Ok(Report::done(format!("wrote {}", backup.display())))
}

pub(crate) fn inspect(path: &Path, group: Option<&str>) -> StoreResult<Report> {
    let _bar = Bar::new(format!("verifying {}", path.display()));
    if !path.is_dir() {
        return Ok(describe_backup(path, backup::verify(path)?, path.metadata()?.len()));
    }
    let mut lines = Vec::new();
    let mut json = Map::new();
    let mut is_success = true;
    for group in group.map_or_else(|| groups_in(path), |group| Ok(vec![group.into()]))? {
        let result = little_raft_cluster::backup::inspect(path, &group);
        is_success &= result.is_ok();
        lines.push(match &result {
            Ok(Some(found)) => describe_inspection(&group, found),
            Ok(None) => format!("{group} has no data, because it has never been a member"),
            Err(error) => escape(&format!("{group} cannot be read: {error}")),
        });
        let failed = |error: io::Error| json!({ "error": error.to_string() });
        json.insert(group, result.map_or_else(failed, |found| json!(found)));
    }
    Ok(Report { text: lines.join("\n"), json: json.into(), is_success })
}

fn groups_in(dir: &Path) -> StoreResult<Vec<String>> {
    let groups = list_groups(dir)?;
    if groups.is_empty() {
        return Err(format!("{} has no groups: check the path", dir.display()).into());
    }
    Ok(groups)
}
