//! What the audit can find, and how it explains that.

use crate::api::error::StoreError;
use std::fmt::{self, Display};
use std::io;

pub(super) type Checked<T = ()> = Result<T, AuditFailure>;

/// Why an audit has failed.
#[derive(Debug)]
pub struct AuditFailure {
    pub mistake: Mistake,
    pub evidence: Evidence,
    /// The number of the generated command at which the mistake showed, or `None` if it showed
    /// before the first command.
    pub command: Option<usize>,
}

#[derive(Debug)]
pub enum Evidence {
    /// A command has returned a different outcome than it did in the reference store.
    Outcomes {
        found: String,
        expected: String,
    },
    Other(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    /// A method of the store has returned an error.
    Failed,
    Incomplete,
    OldData,
    Late,
    NotDurable,
    NotDeterministic,
    LateScan,
    Overlap,
    ViewInRestore,
    WrongDigest,
    PositionInDigest,
    PositionInSnapshot,
    LostBatch,
    StaleRead,
    EarlyWrite,
    Parted,
    NotSynced,
    Unreadable,
}

impl AuditFailure {
    /// A `State` makes some mistakes for other reasons than a `Store`.
    pub(super) fn explain(&self, is_value: bool) -> String {
        let AuditFailure { mistake, evidence, .. } = self;
        let Some((symptom, cause)) = mistake.describe(is_value) else {
            return evidence.to_string();
        };
        format!("{symptom} ({evidence}). The likely cause is {cause}")
    }
}

impl Display for AuditFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.explain(false))
    }
}

impl Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Evidence::Outcomes { found, expected } => {
                write!(f, "a command returns {found} instead of {expected}")
            }
            Evidence::Other(text) => f.write_str(text),
        }
    }
}

impl From<StoreError> for AuditFailure {
    fn from(error: StoreError) -> AuditFailure {
        Mistake::Failed.because(error.to_string())
    }
}

impl From<io::Error> for AuditFailure {
    fn from(error: io::Error) -> AuditFailure {
        Mistake::Failed.because(error.to_string())
    }
}

impl Mistake {
    pub(super) fn because(self, evidence: impl Into<String>) -> AuditFailure {
        AuditFailure { mistake: self, evidence: Evidence::Other(evidence.into()), command: None }
    }

    /// What we have seen, and its likely cause.
    fn describe(self, is_value: bool) -> Option<(&'static str, &'static str)> {
        const LOADED: &str = "a copy that was loaded from a snapshot differs from its original";
        Some(match self {
            Mistake::Failed => return None,
            Mistake::Incomplete if is_value => (
                LOADED,
                "a skipped field, or a type that does not store all of its inner order, such as a \
                 priority queue, an arena or a graph",
            ),
            Mistake::Incomplete => (
                LOADED,
                "data that the snapshot leaves out, or a cache or a digest that `restore` does not \
                 rebuild",
            ),
            Mistake::OldData => (
                "the data after a restore depends on what the store had before",
                "a `restore` that does not remove the old data first, or leaves a cache as it was",
            ),
            Mistake::Late if is_value => (
                "a clone has changed along with its original, so a snapshot would have commands \
                 that are then applied again",
                "data that clones share, as in an `Arc<Mutex<_>>`: use `Arc::make_mut`, or \
                 don't set `CLONES_ARE_INDEPENDENT`",
            ),
            Mistake::Late => (
                "a snapshot has a command that was applied after `snapshot` had returned",
                "a snapshot that is taken late: freeze a view before you call \
                 `SnapshotWriter::new`, and keep its closure away from the live data",
            ),
            Mistake::NotDurable => (
                "a store that was opened again has kept its position, but not its data",
                "a `sync` that does not store all data, including the data from `restore`, or a \
                 cache or a digest that is not loaded when the store is opened",
            ),
            Mistake::NotDeterministic => (
                "two copies differ after the same commands",
                "an `apply` that is not deterministic: look for clocks, random numbers, the order \
                 of a `HashMap`, and data that the copies share",
            ),
            Mistake::LateScan => (
                "a scan has seen a command that was applied after `scan` had returned",
                "a scan that is taken late: freeze a view first, as for a snapshot",
            ),
            Mistake::Overlap => (
                "a view has changed while another view of a different age was open or ended",
                "a database whose views depend on each other, as those of Persy 1.8.1 do: copy the \
                 data before `snapshot` and `scan` return",
            ),
            Mistake::ViewInRestore => (
                "a view that was open during a restore no longer has the old data",
                "a `restore` that replaces the files under its readers: write the new data in \
                 transactions, or into new files, or wait until all views have ended",
            ),
            Mistake::LostBatch => (
                "after a batch, `committed` does not return its position",
                "an `apply` that skips an empty batch, or a commit that your database has dropped \
                 without an error",
            ),
            Mistake::WrongDigest => (
                "`digest` and `scan` disagree about the same store",
                "a running digest that misses a change, such as a row that is replaced or removed, \
                 or a scan that hashes in another way",
            ),
            Mistake::PositionInDigest => (
                "an empty batch has changed the hash of a store",
                "a digest or a scan that includes the position, although each replica has its own",
            ),
            Mistake::PositionInSnapshot => (
                "after `restore`, a store has a different position than its latest batch",
                "a position that travels in the snapshot: leave it out, or remove it before the \
                 new data takes the place of the old",
            ),
            Mistake::StaleRead => (
                "commands give a different result in one batch than in separate batches",
                "an `apply` that reads past its write batch, and so misses what the earlier \
                 commands have written, or an `apply` that changes the data once per batch. If \
                 only the layout of your snapshots depends on the batches, implement `digest` or \
                 `scan`",
            ),
            Mistake::EarlyWrite => (
                "a store that was interrupted in a batch has data that does not match its position",
                "an `apply` that writes before the commit: put all changes and the position into \
                 one transaction",
            ),
            Mistake::Parted => (
                "a store that was killed after a batch has data that does not match its position",
                "data and a position that reach the disk separately, as when some writes skip the \
                 write-ahead log: `sync` has to cover all earlier batches, and a restore",
            ),
            Mistake::NotSynced => (
                "a store has come back without a batch from before its `sync`",
                "a `sync` that does not write all earlier batches, or files that are not in the \
                 store's directory",
            ),
            Mistake::Unreadable => (
                "a store cannot be opened after a kill",
                "a file that is changed in place, or that is only complete once it is closed",
            ),
        })
    }
}
