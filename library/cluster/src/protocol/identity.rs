//! Identifies a replica and its cluster, so that we notice when a disk or a connection belongs to
//! somebody else.

use little_raft::ReplicaID;
use std::str::FromStr;
use std::{fmt, io};

/// Distinguishes one cluster from all others. It is written as 16 hexadecimal digits.
///
/// Generate an ID when you bootstrap a cluster, and give it to all of the cluster's replicas. If
/// you throw the cluster away and start over, generate a new ID. Both clusters count their terms
/// and entries from the beginning, so a replica that is left over from the first would seem to
/// agree with the second while holding entirely different data. That is why the ID is random rather
/// than a name.
///
/// ```
/// use little_raft_cluster::storage::ClusterID;
///
/// let cluster = ClusterID::random();
/// assert_eq!(cluster.to_string().parse::<ClusterID>()?, cluster);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClusterID(u64);

impl ClusterID {
    /// Generates the ID for a new cluster.
    pub fn random() -> ClusterID {
        ClusterID(little_raft_system::random())
    }
}

impl From<u64> for ClusterID {
    fn from(number: u64) -> ClusterID {
        ClusterID(number)
    }
}

impl From<ClusterID> for u64 {
    fn from(ClusterID(number): ClusterID) -> u64 {
        number
    }
}

impl fmt::Display for ClusterID {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from(*self))
    }
}

impl FromStr for ClusterID {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<ClusterID> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == 16 => Ok(ClusterID(number)),
            _ => {
                let error =
                    format!("{text:?} is not a cluster ID, which has 16 hexadecimal digits");
                Err(io::Error::new(io::ErrorKind::InvalidInput, error))
            }
        }
    }
}

/// One replica of one cluster.
///
/// ```
/// use little_raft_cluster::storage::{ClusterID, Identity};
///
/// let cluster = ClusterID::random();
/// let initial_members = [1, 2, 3].map(|replica| Identity { cluster, replica });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster that the replica belongs to.
    pub cluster: ClusterID,
    /// The replica's ID in that cluster.
    pub replica: ReplicaID,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {} of cluster {}", self.replica, self.cluster)
    }
}
