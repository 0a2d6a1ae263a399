//! Tells whether two replicas run the same program.

use crate::api::config::Config;
use crate::api::health::ReleaseID;
use crate::protocol::snapshot::hash;
use little_raft_codec::structure::{mix, mix_bytes};
use little_raft_system as system;
use little_raft_system::sync::{Mutex, PerProcess};

/// The checksum of our executable, once somebody has needed it.
static PROGRAM: PerProcess<Mutex<Option<u64>>> = PerProcess::new();

/// Hashes [`Config::release`], or else the executable and the name of the store's type.
pub(crate) fn release_of(config: &Config, store_type: &str) -> ReleaseID {
    let hash = match &config.release {
        Some(name) => mix_bytes(name.as_bytes()),
        None => mix(
            *PROGRAM.get().lock().get_or_insert_with(checksum),
            mix_bytes(store_type.as_bytes()),
        ),
    };
    ReleaseID(hash as u32)
}

/// If we cannot read our own program, no other process counts as the same release.
fn checksum() -> u64 {
    let hasher = system::executable().and_then(|mut file| hash(&mut file));
    hasher.map_or_else(|_| system::random(), |hasher| hasher.finalize().into())
}
