//! The trait for the value that you want to replicate.

use serde::{Serialize, de::DeserializeOwned};

/// A value that is changed by commands. See the crate's front page for an example.
///
/// All your data must be inside the value. For an object with files, channels or skipped fields,
/// implement [`Store`](crate::Store) instead.
/// Replicas [compare](crate::Config::consistency_check_interval) their states, and a replica that
/// differs from a quorum refuses calls.
///
/// Commands wait while a snapshot encodes the value, and while a consistency check hashes it. If that
/// takes too long, keep the large parts in a persistent collection, such as `imbl::OrdMap`, and set
/// [`CLONES_ARE_INDEPENDENT`](Self::CLONES_ARE_INDEPENDENT).
///
/// A snapshot fails if the value would lose a field or a variant when it is loaded. That happens,
/// for example, if a variant of an `untagged` enum also matches an earlier variant. The log then
/// keeps the data, and grows until you correct the type. We cannot detect the problem if serde
/// writes both variants identically.
///
/// Don't let a recursive type grow with your data, as a linked list does. Snapshots fail beyond 127
/// levels, and at about 100,000 a clone or a drop overflows the stack at every replica.
///
/// # Changing your types
///
/// Commands and states are stored with the names of their fields and variants, and a replica
/// refuses a name that it does not know. Across a restart and in a rolling upgrade, you can reorder
/// fields and variants, add a variant, widen a number up to 64 bits, and add a field that is an
/// `Option` or has `#[serde(default)]`. That default must be the same at every replica.
///
/// Give a new field `#[serde(skip_serializing_if)]` too. Then the field is only stored once you use
/// it, and until then, old replicas carry on, and you can roll back. You can also add that
/// attribute to an existing field that has always had an empty default, unless it holds a struct or
/// an enum.
///
/// To rename something, keep its stored name with `#[serde(rename)]`. To remove a field, first
/// release a version in which it has a default, and then list it in
/// [`UNCHECKED_FIELDS`](Self::UNCHECKED_FIELDS).
///
/// Some of serde's forms hide names from us, or change with their fields. So leave tuples, unit
/// structs and `untagged` enums as they are, and add a new variant rather than give an existing
/// variant its first field. In or beside anything flattened, don't use `#[serde(other)]`, and don't
/// add `skip_serializing_if` to an existing field.
///
/// A snapshot or a backup has a checksum of the value that it must load as. If a build loads a
/// different value, perhaps because a dependency has changed, it [refuses the
/// file](crate::Error::Outdated), and names the field. To find that out before a rollout, read a
/// backup in a test. Running replicas also compare their unchecked fields, so empty a field with a
/// command before you remove it.
///
/// What a command does must never change, because old and new replicas apply the same log. So only
/// a new command, or a new field of a command, may touch a new field of the state.
///
/// Start to use a new command or field once all replicas have been upgraded. If you are too early,
/// the old replicas become [outdated](crate::Error::Outdated): they refuse calls rather than guess,
/// and catch up after their upgrade. They still store the log and vote, so the upgraded replicas
/// carry on. But the old replicas' logs grow meanwhile, and only an upgraded program can ever apply
/// that command.
///
/// To delete a command, retire it in one release, and delete it in the next. The first release no
/// longer submits the command. Each replica saves its state when it [stops](crate::Handle::stop),
/// so the second release never sees the old entries.
pub trait State: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The commands that change the value.
    type Command: Serialize + DeserializeOwned;

    /// What [`Handle::submit`](crate::Handle::submit) returns to the caller. Each replica computes
    /// the outcome for its own callers, so it is never serialized.
    type Outcome: Send + 'static;

    /// The fields that you have removed or converted on purpose, in the state or in a command. Name
    /// each with the fields that lead to it, as in `users.address.street`. A replica reads these
    /// fields as your `Deserialize` sees fit, a snapshot may drop them, and `check` ignores their order.
    const UNCHECKED_FIELDS: &[&str] = &[];

    /// Your promise that no command can change a clone of the value. That holds unless the value has a
    /// lock or an atomic behind a shared pointer, which Rust gives us no way to find out.
    ///
    /// Snapshots and consistency checks then only pause commands while they clone the value, and
    /// read the clone in the background. **If the promise is false, a snapshot may include the
    /// effects of later commands, which are then applied twice.**
    const CLONES_ARE_INDEPENDENT: bool = false;

    /// Applies a committed command. This must be deterministic. It must not panic either, because
    /// the command is in the log, so it would panic again at every replica and after every restart.
    /// To refuse a command, return an error as its outcome.
    fn apply(&mut self, command: Self::Command) -> Self::Outcome;
}
