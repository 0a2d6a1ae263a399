//! A copy of a state in memory, to which we can return after a panic or the trial of a migration.
//!
//! A clone is the most faithful copy, because it also has what serde skips or changes. But it may
//! share data with the state, as the clone of an `Arc<Mutex<_>>` does, and nothing in a type tells
//! us so. We therefore encode the clone when we take it, and once more before we use it. If the two
//! encodings differ, the clone has changed along with the state, and we decode the first encoding.
//!
//! All writes wait while we take the copy, and hardly any copy is ever decoded. So we write plain
//! MessagePack, without the codec's checks, which take several times as long.

use little_raft_codec::structure::{Between, Structure, structure_of};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The codec's limit, which keeps a recursive type from overflowing the stack.
const MAX_DEPTH: usize = 128;

#[derive(Debug)]
pub struct Frozen<S> {
    /// `None` once we know that the clone has changed.
    clone: Option<S>,
    /// `None` if the state cannot be serialized. Then we have to rely on the clone.
    image: Option<Image>,
    /// The codec's encoding, if the state has a `Some(None)`, which MessagePack writes as `None`.
    exact: Option<Vec<u8>>,
}

/// All that serde sees of a value. Only `bytes` has the order of a map's entries, and only `digest`
/// tells `Some(None)` from `None`.
#[derive(Debug, PartialEq)]
struct Image {
    bytes: Vec<u8>,
    digest: u64,
    has_nested_none: bool,
}

impl<S> Frozen<S> {
    pub(crate) fn empty() -> Frozen<S> {
        Frozen { clone: None, image: None, exact: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clone.is_none() && self.image.is_none()
    }
}

impl<S: Clone + Serialize + DeserializeOwned> Frozen<S> {
    /// Becomes a copy of `state`, and returns whether it has. We never give up a copy that we can
    /// verify for one that we cannot.
    pub(crate) fn renew(&mut self, state: &S) -> bool {
        if self.image.is_some() && structure(state).is_none() {
            return false;
        }
        // The old copy goes first, so that we never have two.
        *self = Frozen::empty();
        let clone = self.clone.insert(state.clone());
        self.image = Image::of(clone);
        if self.image.as_ref().is_some_and(|image| image.has_nested_none) {
            self.exact = attempt(|| little_raft_codec::encode(clone).ok());
        }
        true
    }

    /// Puts `state` back to what it was, and returns whether that was possible. It is not if clones
    /// share data, and the type cannot read what it writes.
    pub(crate) fn restore(&mut self, state: &mut S, unchecked: &[&str]) -> bool {
        let is_intact = |clone: &S| self.image.is_none() || Image::of(clone) == self.image;
        if let Some(clone) = self.clone.take().filter(is_intact) {
            // The old state goes first, so that we never have three. We keep the very clone that
            // `image` describes, because another one might write a set in another order.
            *state = clone;
            self.clone = Some(replace(state, state.clone()));
            return true;
        }
        let Some(decoded) = attempt(|| self.decode(unchecked)) else { return false };
        *state = decoded;
        true
    }

    fn decode(&self, unchecked: &[&str]) -> Option<S> {
        if let Some(bytes) = &self.exact {
            return little_raft_codec::decode(bytes, unchecked).ok();
        }
        let from = rmp_serde::Deserializer::from_read_ref(&self.image.as_ref()?.bytes);
        S::deserialize(&mut from.with_human_readable()).ok()
    }
}

impl Image {
    fn of(value: &impl Serialize) -> Option<Image> {
        let Structure { digest, size, has_nested_none, .. } = structure(value)?;
        let mut bytes = Vec::with_capacity(size as usize);
        // Serde always decodes enums with a `tag` as human-readable, so we have to write that way.
        let mut to = rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable();
        attempt(|| value.serialize(&mut to).ok())?;
        Some(Image { bytes, digest, has_nested_none })
    }
}

fn structure(value: &impl Serialize) -> Option<Structure> {
    attempt(|| structure_of(value, Between::SameProgram, MAX_DEPTH).ok())
}

/// A handwritten `Serialize` may well unwrap a lock that the method's panic has poisoned.
fn attempt<R>(code: impl FnOnce() -> Option<R>) -> Option<R> {
    catch_unwind(AssertUnwindSafe(code)).ok().flatten()
}
