//! Records in a data directory which founders its replica was first started with.
//!
//! A replica that is started with the wrong founders may elect itself and commit entries that the
//! real cluster knows nothing about. If it is then started with the right ones, nothing in Raft can
//! tell its entries from those of the cluster, because both have the same terms and indices.

use little_raft::ReplicaID;
use little_raft_disk::write_atomically;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// The file is this magic text, the format version, a newline, and the list of the founders.
const MAGIC: &str = "little_raft_cluster founders ";
const FORMAT_VERSION: &str = "1";

/// Records the founders at the first start, and compares them at every later one. The caller must
/// have locked the directory.
pub(crate) fn check_founders(dir: &Path, founders: &BTreeSet<ReplicaID>) -> io::Result<()> {
    let path = dir.join("founders");
    let given = Vec::from_iter(founders.iter().map(ReplicaID::to_string)).join(", ");
    let result = match fs::read_to_string(&path) {
        Ok(content) => compare(&content, &given),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            write_atomically(&path, |file, _| write!(file, "{MAGIC}{FORMAT_VERSION}\n{given}"))
        }
        Err(error) => Err(error),
    };
    result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Fails unless the content of the file lists the given founders.
fn compare(content: &str, given: &str) -> io::Result<()> {
    let (kind, error) = match content.strip_prefix(MAGIC).and_then(|rest| rest.split_once('\n')) {
        Some((FORMAT_VERSION, recorded)) if recorded == given => return Ok(()),
        Some((FORMAT_VERSION, recorded)) => {
            let error = format!(
                "the replica was first started with the founders [{recorded}], not [{given}]. The \
                 founders never change, even if the members do. If the first start was a mistake, \
                 replace this replica"
            );
            (ErrorKind::InvalidInput, error)
        }
        Some((version, _)) => {
            let error = format!(
                "it has format version {version}, but this release only reads version \
                 {FORMAT_VERSION}: run the release that wrote it, or a later one"
            );
            (ErrorKind::InvalidData, error)
        }
        None => (ErrorKind::InvalidData, "it is corrupt: replace this replica".into()),
    };
    Err(io::Error::new(kind, error))
}
