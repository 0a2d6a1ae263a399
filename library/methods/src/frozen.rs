//! A copy of a state in memory, to which we can return after a panic or the trial of a migration.
//!
//! A clone is not enough, because it may share data with the state through an `Arc<Mutex<_>>`, even
//! in a field that serde skips, and we cannot detect that from the type. So we serialize the state,
//! and roll back by decoding it, as a restart would.
//!
//! But a few states don't survive that round trip, so we keep a clone as a fallback. Before we use
//! the clone, we serialize it again. If the bytes have changed, it shares data with the state.
//!
//! All writes wait while we take the copy, and hardly any copy is ever decoded. So we leave out the
//! codec's checks, which take several times as long as the encoding.

use little_raft_codec::structure::{Between, Structure, structure_of};
use little_raft_codec::{Loadable, digest_in_any_order};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The codec's limit on nesting, which keeps a recursive type from overflowing the stack.
const MAX_DEPTH: usize = 128;

#[derive(Debug)]
pub struct Frozen<S> {
    /// A clone of the state, as a fallback if `image` cannot be decoded exactly. It is `None` once
    /// we know that the clone shares data with the state, and has changed along with it.
    clone: Option<S>,
    /// The serialized state. It is `None` if serializing failed, and then we rely on `clone`.
    image: Option<Image<S>>,
    /// The result of the codec's full `encode`. We only need it if the state has a `Some(None)`,
    /// which `image` would turn into `None`.
    exact: Option<Vec<u8>>,
}

/// A value's encoding and its digest. We need both to notice every change: only `encoding` has the
/// order of lists and maps, and only `structure` tells `Some(None)` from `None`.
#[derive(Debug)]
struct Image<S> {
    encoding: Loadable<S>,
    structure: Structure,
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
    /// Replaces the copy with a new one of `state`. If `state` can no longer be serialized, returns
    /// false and keeps the old, serialized copy, because we could not verify a mere clone.
    pub(crate) fn renew(&mut self, state: &S) -> bool {
        if self.image.is_some() && structure(state).is_none() {
            return false;
        }
        // Drop the old copy first, so that memory never holds two.
        *self = Frozen::empty();
        let clone = self.clone.insert(state.clone());
        self.image = Image::of(clone);
        if self.image.as_ref().is_some_and(|image| image.structure.has_nested_none) {
            self.exact = attempt(|| little_raft_codec::encode(clone).ok());
        }
        true
    }

    /// Rolls `state` back to the copy. Returns false if that is impossible, because the clone has
    /// changed along with the state, and the encoding cannot be decoded.
    pub(crate) fn restore(&mut self, state: &mut S, unchecked: &[&str]) -> bool {
        let decoded = attempt(|| self.decode(unchecked));
        let digest = decoded.as_ref().and_then(|it| attempt(|| digest_in_any_order(it).ok()));
        let is_exact = self.image.as_ref().is_some_and(|it| digest == Some(it.structure.digest));
        let is_intact = |clone: &S| self.image.as_ref().is_none_or(|image| image.shows(clone));
        if !is_exact && let Some(clone) = self.clone.take().filter(is_intact) {
            drop(decoded);
            // We keep our clone, and give the state a clone of it. `image` was made from our clone,
            // and might not match a new one, which could serialize a set in a different order.
            *state = clone;
            self.clone = Some(replace(state, state.clone()));
            return true;
        }
        decoded.map(|decoded| *state = decoded).is_some()
    }

    fn decode(&self, unchecked: &[&str]) -> Option<S> {
        match &self.exact {
            Some(bytes) => little_raft_codec::decode(bytes, unchecked).ok(),
            None => self.image.as_ref()?.encoding.load().ok(),
        }
    }
}

impl<S: Serialize + DeserializeOwned> Image<S> {
    fn of(value: &S) -> Option<Image<S>> {
        let structure = structure(value)?;
        Some(Image { encoding: attempt(|| Loadable::of(value))?, structure })
    }

    fn shows(&self, value: &S) -> bool {
        Image::of(value).is_some_and(|other| {
            other.structure.digest == self.structure.digest
                && other.encoding.bytes() == self.encoding.bytes()
        })
    }
}

fn structure(value: &impl Serialize) -> Option<Structure> {
    attempt(|| structure_of(value, Between::RoundTrip, MAX_DEPTH).ok())
}

/// Runs the user's serde code, and returns `None` if it panics. For example, a handwritten
/// `Serialize` may unwrap a lock that the method's panic has poisoned.
fn attempt<R>(code: impl FnOnce() -> Option<R>) -> Option<R> {
    catch_unwind(AssertUnwindSafe(code)).ok().flatten()
}
