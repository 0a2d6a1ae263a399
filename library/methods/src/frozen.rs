//! A copy of a state in memory, to which we can return after a panic or the trial of a migration.
//!
//! A clone may share data with the state, as the clone of an `Arc<Mutex<_>>` does, even in a field
//! that serde skips. Nothing in a type tells us so. We therefore go back to an encoding of the state,
//! as a restart would.
//!
//! But a few states come back changed, or not at all, so we also keep a clone. We encode it once more
//! before we use it. If the two encodings differ, it has changed along with the state.
//!
//! All writes wait while we take the copy, and hardly any copy is ever decoded. So we leave out the
//! codec's checks, which take several times as long as the encoding.

use little_raft_codec::structure::{Between, Structure, structure_of};
use little_raft_codec::{Loadable, digest_in_any_order};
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
    image: Option<Image<S>>,
    /// The checked encoding, if the state has a `Some(None)`, which the image has as `None`.
    exact: Option<Vec<u8>>,
}

/// All that serde sees of a value. Only `encoding` has the order of lists and maps, and only the
/// `structure` tells `Some(None)` from `None`.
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
        if self.image.as_ref().is_some_and(|image| image.structure.has_nested_none) {
            self.exact = attempt(|| little_raft_codec::encode(clone).ok());
        }
        true
    }

    /// Puts `state` back to what it was, and returns whether that was possible. It is not if clones
    /// share data, and the type cannot read what it writes.
    pub(crate) fn restore(&mut self, state: &mut S, unchecked: &[&str]) -> bool {
        let decoded = attempt(|| self.decode(unchecked));
        let digest = decoded.as_ref().and_then(|it| attempt(|| digest_in_any_order(it).ok()));
        let is_exact = self.image.as_ref().is_some_and(|it| digest == Some(it.structure.digest));
        let is_intact = |clone: &S| self.image.as_ref().is_none_or(|image| image.shows(clone));
        if !is_exact && let Some(clone) = self.clone.take().filter(is_intact) {
            drop(decoded);
            // We keep the very clone that `image` describes, because another one might write a set in
            // another order.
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

/// A handwritten `Serialize` may well unwrap a lock that the method's panic has poisoned.
fn attempt<R>(code: impl FnOnce() -> Option<R>) -> Option<R> {
    catch_unwind(AssertUnwindSafe(code)).ok().flatten()
}
