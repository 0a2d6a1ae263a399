//! The replicated state, and its methods, which are called by name.

use crate::client::Connect;
use crate::codec::survey::Between;
use crate::codec::values::{
    as_bytes, or_failed, pack, read_back, read_state, state_digest, unpack, unserializable,
    value_digest, write_state,
};
use crate::fsm::context::tell_digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::SystemTime;

/// A state with methods that can be called from anywhere. `#[replicated]` writes this.
///
/// Without the attribute, implement it for a type of your own. The methods need not exist as
/// methods of the type: a service may as well interpret their names.
pub trait Service: State {
    /// The names of the methods that change the state.
    ///
    /// A method that is new in this version of your program can be called as soon as each node of
    /// the cluster runs a version that has it.
    const COMMANDS: &'static [&'static str];

    /// The version of the rules that the methods follow, see [`version`](crate::version). Count in steps of one.
    const VERSION: u32 = 1;

    /// The client with typed methods. Without the attribute, this can be [`Client`](crate::Client).
    type Client: Connect;

    /// Calls a method that changes the state, and appends what it returns to `reply`. Use [`decode`] and
    /// [`answer`].
    ///
    /// It runs on every node, in the same order. So its result must depend on nothing but the state
    /// and the arguments: no clock (use [`now`](crate::now)), no random numbers, no files.
    ///
    /// # Errors
    /// If there is no such method, or the arguments cannot be read. The state is unchanged then.
    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult>;

    /// Looks whether the arguments of a method that changes the state can be read. The leader does this before
    /// a call enters the log, because a node that cannot read a call in its log has to stop.
    ///
    /// # Errors
    /// If there is no such method, or [`apply`](Self::apply) could not read the arguments.
    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult>;

    /// Calls a method that only reads the state, and appends what it returns to `reply`.
    ///
    /// # Errors
    /// If there is no such method, the arguments cannot be read, or the method waits for something.
    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult>;

    /// The next time at which the cluster calls a method by itself, and the name of that method, which is one of
    /// [`COMMANDS`](Self::COMMANDS) and takes no arguments. Every node asks for this at each entry of the log, so it
    /// should be fast.
    ///
    /// Leave out the methods for which `is_enabled` is false: some nodes do not have them yet.
    fn next_timer(&self, _is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        None
    }

    /// Lists all methods with their types. Tests need this to call them with random arguments.
    fn list_methods(_methods: &mut impl Methods) {}
}

/// What a program can do: its methods, and each cluster version up to its own.
pub fn capabilities<S: Service>() -> BTreeSet<String> {
    let methods = S::COMMANDS.iter().map(ToString::to_string);
    methods.chain((1..=S::VERSION).map(version_capability)).collect()
}

/// The capability of a program that has this cluster version.
pub(crate) fn version_capability(version: u32) -> String {
    format!("version {version} of the rules")
}

/// Receives the methods of a [`Service`], one by one. `Arguments` is the tuple of a method's arguments.
pub trait Methods {
    /// A method that changes the state.
    fn command<Arguments, Reply>(&mut self, name: &'static str)
    where
        Arguments: Serialize + Deserialize<'static>,
        Reply: Serialize + DeserializeOwned;

    /// A method that only reads the state.
    fn query<Arguments, Reply>(&mut self, name: &'static str)
    where
        Arguments: Serialize + Deserialize<'static>,
        Reply: Serialize + DeserializeOwned;

    /// A method that the cluster calls by itself.
    fn timer(&mut self, _name: &'static str) {}
}

/// Why a method has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoResult {
    /// There is no method of this name.
    Method,
    /// The arguments are not those of the method. The text says why.
    Arguments(String),
    /// The method only reads, and waits for a change of the state. It is called again after each one.
    NotYet,
}

/// A state that can be saved and loaded. Every type that implements `Clone`, `Default` and serde's
/// `Serialize` and `Deserialize` does this already.
///
/// Implement it yourself for a state that lives elsewhere, in a database for example.
pub trait State: Send + 'static {
    /// The state of a new cluster.
    fn create() -> Self
    where
        Self: Sized;

    /// A new cluster begins with this state, which comes from a backup. This must do the same on every node.
    fn restored(&mut self) {}

    /// Captures the present state. The returned function writes it; it runs in a thread of its own,
    /// while the state goes on changing.
    fn capture(&self) -> Capture;

    /// Does the same in a second format. A node needs it if [`try_load`](Self::try_load) refuses
    /// the usual one. Types with one format do nothing.
    fn capture_as_text(&self) -> Capture {
        self.capture()
    }

    /// Loads a state that [`capture`](Self::capture) has written.
    ///
    /// # Errors
    /// If it cannot be read.
    fn load(from: &mut dyn Read) -> io::Result<Self>
    where
        Self: Sized;

    /// Looks whether a state that was written can be loaded. Only then does a node rely on it, and cut its log.
    /// By default, this loads the state, beside the one that is in use, and drops it again.
    ///
    /// # Errors
    /// If it cannot be loaded, or comes back changed.
    fn try_load(from: &mut dyn Read) -> io::Result<()>
    where
        Self: Sized,
    {
        Self::load(from).map(drop)
    }

    /// A copy that was saved and loaded. In debug builds, it does the same calls, and the node stops if it does
    /// something else. Types whose data lives elsewhere have none.
    fn reloaded(&self) -> Option<io::Result<Self>>
    where
        Self: Sized,
    {
        None
    }

    /// A number that is the same for equal states, and almost never for others. Without it,
    /// `little_raft_sim::check` compares the bytes that [`capture`](Self::capture) writes.
    fn digest(&self) -> Option<u64> {
        None
    }
}

/// Writes a captured state.
pub type Capture = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

impl<S: Clone + Default + Serialize + DeserializeOwned + Send + 'static> State for S {
    fn create() -> S {
        S::default()
    }

    fn capture(&self) -> Capture {
        let state = self.clone();
        Box::new(move |to| write_state(&state, false, to))
    }

    fn capture_as_text(&self) -> Capture {
        // To clone a state that is nested far too deeply would fill the stack.
        if let Ok(Err(error)) =
            catch_unwind(AssertUnwindSafe(|| state_digest(self, Between::SameProgram)))
        {
            return Box::new(|_| Err(unserializable(error)));
        }
        let state = self.clone();
        Box::new(move |to| write_state(&state, true, to))
    }

    fn load(from: &mut dyn Read) -> io::Result<S> {
        read_state(from, false)
    }

    fn try_load(from: &mut dyn Read) -> io::Result<()> {
        read_state::<S>(from, true).map(drop)
    }

    fn reloaded(&self) -> Option<io::Result<S>> {
        let mut saved = Vec::new();
        let written = write_state(self, false, &mut saved);
        Some(written.and_then(|()| read_state(&mut saved.as_slice(), false)))
    }

    fn digest(&self) -> Option<u64> {
        state_digest(self, Between::SameProgram).ok()
    }
}

/// Reads the arguments of a method.
///
/// # Errors
/// If they are not of this type.
pub fn decode<'a, A: Deserialize<'a>>(arguments: &'a [u8]) -> Result<A, NoResult> {
    unpack(arguments).map_err(NoResult::Arguments)
}

/// Appends what a method returns to its reply.
pub fn answer<R: Serialize + DeserializeOwned>(result: &R, reply: &mut Vec<u8>) {
    tell_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<R>(bytes))));
}

/// The same for a result that is a `Vec<u8>`, which travels in one piece.
pub fn answer_bytes(result: &[u8], reply: &mut Vec<u8>) {
    let result = as_bytes(result);
    tell_digest(|| value_digest(result));
    reply.extend(or_failed(pack(result, |bytes| read_back::<&serde_bytes::Bytes>(bytes))));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// Saves a state and loads it again.
    fn reload<S: State>(state: &S, as_text: bool) -> S {
        let mut saved = Vec::new();
        let capture = if as_text { state.capture_as_text() } else { state.capture() };
        capture(&mut saved).unwrap();
        S::try_load(&mut saved.as_slice()).unwrap();
        S::load(&mut saved.as_slice()).unwrap()
    }

    #[test]
    fn keys_of_maps_may_be_tuples_structs_and_letters() {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        struct Halls {
            by_tuple: BTreeMap<(u32, u32), String>,
            by_struct: BTreeMap<Seat, String>,
            by_letter: BTreeMap<char, u128>,
        }
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        struct Seat {
            row: u32,
        }
        let halls = Halls {
            by_tuple: BTreeMap::from([((1, 2), "a".to_string())]),
            by_struct: BTreeMap::from([(Seat { row: 1 }, "b".to_string())]),
            by_letter: BTreeMap::from([('c', u128::MAX)]),
        };
        for as_text in [false, true] {
            assert_eq!(reload(&halls, as_text), halls);
        }
    }

    #[test]
    fn options_in_options_stay_apart() {
        let options = vec![None, Some(None), Some(Some(1))];
        assert_eq!(reload(&options, false), options);
    }

    /// Whether a value comes back the same: in a state, and as an argument.
    fn travels<V: State + Serialize + DeserializeOwned>(value: V) -> [bool; 2] {
        let mut saved = Vec::new();
        value.capture()(&mut saved).unwrap();
        let argument = pack(&value, |bytes| read_back::<V>(bytes));
        [V::try_load(&mut saved.as_slice()).is_ok(), argument.is_ok()]
    }

    #[test]
    fn a_field_may_tell_null_from_missing_as_in_json() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "given")]
            note: Option<Note>,
        }
        type Note = Option<String>;
        fn given<'a, D: serde::Deserializer<'a>>(from: D) -> Result<Option<Note>, D::Error> {
            Note::deserialize(from).map(Some)
        }
        for note in [None, Some(None), Some(Some("a".into()))] {
            assert_eq!(travels(Patch { note }), [true; 2]);
        }
    }

    #[test]
    fn an_untagged_enum_that_comes_back_as_another_variant_is_noticed() {
        #[derive(Clone, Serialize, Deserialize)]
        struct Created {
            id: u32,
        }
        #[derive(Clone, Serialize, Deserialize)]
        struct Deleted {
            id: u32,
        }
        #[derive(Clone, Serialize, Deserialize)]
        struct Cents(u32);
        #[derive(Clone, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Event {
            Created(Created),
            Deleted(Deleted),
            Small(u32),
            Large(u64),
            Price(Cents),
        }
        let same = vec![Event::Created(Created { id: 1 }), Event::Small(5), Event::Large(1 << 40)];
        assert_eq!(travels(same), [true; 2]);
        for changed in [Event::Deleted(Deleted { id: 1 }), Event::Large(5), Event::Price(Cents(5))]
        {
            assert_eq!(travels(vec![changed]), [false; 2]);
        }
    }

    #[test]
    fn a_value_that_was_written_as_text_may_become_an_option() {
        type Old = (u32, Option<Option<u8>>);
        type New = (Option<u32>, Option<Option<u8>>);
        let old: Old = (1, Some(None));
        let mut saved = Vec::new();
        old.capture()(&mut saved).unwrap();
        assert_eq!(New::load(&mut saved.as_slice()).unwrap(), (Some(1), Some(None)));
        let argument = pack(&old, |bytes| read_back::<Old>(bytes)).unwrap();
        assert_eq!(decode::<New>(&argument), Ok((Some(1), Some(None))));
    }

    #[test]
    fn a_struct_with_a_new_name_has_lost_no_field() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Job {
            owner: u32,
        }
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Task {
            owner: u32,
            #[serde(default)]
            is_done: bool,
        }
        let mut saved = Vec::new();
        Job::default().capture()(&mut saved).unwrap();
        let error = Task::try_load(&mut saved.as_slice()).unwrap_err();
        assert_eq!(error.to_string(), "it comes back changed");
    }

    #[test]
    fn a_deeply_nested_state_is_saved_and_loaded() {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        struct Chain {
            next: Option<Box<Chain>>,
        }
        let length = |mut chain: &Chain| {
            let mut length = 0;
            while let Some(next) = &chain.next {
                chain = next;
                length += 1;
            }
            length
        };
        let run = move || {
            let mut chain = Chain::default();
            for _ in 0..20_000 {
                chain = Chain { next: Some(Box::new(chain)) };
            }
            for as_text in [false, true] {
                assert_eq!(length(&reload(&chain, as_text)), 20_000);
            }
            for _ in 0..20_000 {
                chain = Chain { next: Some(Box::new(chain)) };
            }
            let error = chain.capture()(&mut Vec::new()).unwrap_err();
            assert!(error.to_string().contains("nested too deeply"), "{error}");
        };
        crate::storage::files::spawn("test", run).unwrap().join().unwrap();
    }

    /// No format can load this again, because the field has no `#[serde(default)]`.
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Labels {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        labels: Vec<String>,
    }

    #[test]
    fn a_state_that_cannot_be_loaded_is_noticed() {
        let mut saved = Vec::new();
        Labels::default().capture()(&mut saved).unwrap();
        let error = Labels::try_load(&mut saved.as_slice()).unwrap_err();
        assert!(error.to_string().contains("missing field `labels`"), "{error}");
    }

    #[test]
    fn a_state_that_comes_back_changed_is_noticed() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Price(#[serde(serialize_with = "in_cents")] u32);
        #[allow(clippy::trivially_copy_pass_by_ref)]
        fn in_cents<S: serde::Serializer>(euros: &u32, to: S) -> Result<S::Ok, S::Error> {
            to.serialize_u32(100 * euros)
        }
        for capture in [Price::capture, Price::capture_as_text] {
            let mut saved = Vec::new();
            capture(&Price(1))(&mut saved).unwrap();
            let error = Price::try_load(&mut saved.as_slice()).unwrap_err();
            assert!(error.to_string().contains("comes back changed"), "{error}");
        }
    }
}
