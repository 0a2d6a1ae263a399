//! Tells whether two replicas run the same program.

use crate::api::config::Config;
use crate::protocol::snapshot::hash;
use little_raft_codec::structure::{mix, mix_bytes};
use little_raft_system::{self as system, sync::Mutex, sync::PerProcess};
use std::any::type_name;

/// The checksum of our executable, once somebody has needed it.
static PROGRAM: PerProcess<Mutex<Option<u64>>> = PerProcess::new();

impl Config {
    /// Identifies the program that runs a store of type `S`. It is a hash of
    /// [`release`](Self::release), or else of the executable and that type. Replicas only compare
    /// their states if theirs are equal.
    pub fn release_hash<S>(&self) -> u64 {
        self.release_hash_of(type_name::<S>())
    }

    pub(crate) fn release_hash_of(&self, store_type: &str) -> u64 {
        if let Some(name) = &self.release {
            return mix_bytes(name.as_bytes());
        }
        let program = *PROGRAM.get().lock().get_or_insert_with(checksum);
        mix(program, mix_bytes(store_type.as_bytes()))
    }
}

/// Hashes the executable when a replica starts. An upgrade may replace it while we run, and only on
/// Linux can we still read the old one then.
pub(crate) fn pin_release(config: &Config, store_type: &str) {
    if !cfg!(target_os = "linux") && config.consistency_check_interval.is_some() {
        config.release_hash_of(store_type);
    }
}

/// If we cannot read our own program, no other process counts as the same release.
fn checksum() -> u64 {
    let hasher = system::executable().and_then(|mut file| hash(&mut file));
    hasher.map_or_else(|_| system::random(), |hasher| hasher.finalize().into())
}
