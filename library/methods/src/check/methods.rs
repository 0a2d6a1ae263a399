//! The methods of a service, and random calls of them.

use super::Random;
use super::corpus::{Corpus, Value};
use super::generator::{Refusal, draw, draw_like, short_name};
use crate::service::Methods;
use little_raft_codec::{decode, digest_exactly, encode_command};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_fmt::to_debug;
use std::any::type_name;
use std::fmt;
use std::sync::Arc;

/// The arguments of a call.
#[derive(Clone)]
pub(crate) struct Arguments {
    /// The arguments as a client encodes them, or why it cannot.
    pub(crate) bytes: Result<Arc<[u8]>, String>,
    /// The arguments as they would appear in source code.
    text: Arc<str>,
}

impl Arguments {
    fn new<A: Serialize + DeserializeOwned>(arguments: &A) -> Arguments {
        let bytes = encode_command(arguments).map(Arc::from).map_err(|error| error.to_string());
        Arguments { bytes, text: as_source(arguments).into() }
    }
}

fn as_source(arguments: &impl Serialize) -> String {
    let text = format!("{:?}", to_debug(arguments));
    // A one-element tuple has a trailing comma, but an argument list does not.
    match text.strip_suffix(",)") {
        Some(text) => format!("{text})"),
        None => text,
    }
}

/// Arguments that the user supplied.
#[derive(Clone)]
struct Example {
    /// As the user gave them, in MessagePack, so that another program can read them too.
    untyped: Vec<u8>,
    arguments: Arguments,
    /// The arguments as a `Value`, so that we can vary one part.
    value: Value,
}

/// A method, and what can be done with its types.
#[derive(Clone)]
pub(crate) struct Method {
    pub(crate) name: &'static str,
    pub(crate) changes_state: bool,
    /// The user declared that the method never changes the state, although it takes `&mut self`.
    changes_nothing: bool,
    /// The type of its arguments, a tuple.
    pub(crate) types: String,
    draw: fn(&mut Random, &mut Corpus) -> Result<Arguments, Refusal>,
    /// Generates arguments that resemble the given `Value`.
    draw_like: fn(&Value, &mut Random, &mut Corpus) -> Option<Arguments>,
    /// Reads the arguments of an example.
    read_example: fn(&[u8]) -> Result<Example, String>,
    /// If the method has examples, we take its arguments from them.
    examples: Vec<Example>,
    /// Whether the method can read these arguments, given the unchecked fields.
    pub(crate) accepts: fn(&[u8], &[&str]) -> bool,
    /// Shows a result.
    pub(crate) show: fn(&[u8]) -> String,
    /// The structural hash of a result.
    digest: fn(&[u8]) -> Option<u64>,
    /// Adds a result to the values that were seen.
    remember: fn(&[u8], &mut Corpus),
}

impl Method {
    fn new<A, R>(name: &'static str, changes_state: bool) -> Method
    where
        A: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        Method {
            name,
            changes_state,
            changes_nothing: false,
            types: short_name(type_name::<A>()),
            draw: |random, corpus| Ok(remember_arguments::<A>(&draw(random, corpus)?, corpus)),
            draw_like: |value, random, corpus| {
                Some(remember_arguments::<A>(&draw_like(value, random, corpus)?, corpus))
            },
            read_example: read_example::<A>,
            examples: Vec::new(),
            accepts: |bytes, unchecked| decode::<A>(bytes, unchecked).is_ok(),
            show: show::<R>,
            digest: |result| digest_exactly(&decode::<R>(result, &[]).ok()?).ok(),
            remember: remember::<R>,
        }
    }

    fn add_example(&mut self, untyped: &[u8]) -> Result<(), String> {
        self.examples.push((self.read_example)(untyped)?);
        Ok(())
    }

    /// Whether two replies mean the same to a client. Their bytes may differ, because a `HashMap`
    /// is serialized in arbitrary order.
    pub(crate) fn is_same_reply(&self, reply: &[u8], other: &[u8]) -> bool {
        if reply == other {
            return true;
        }
        (self.digest)(reply).is_some_and(|own| Some(own) == (self.digest)(other))
    }

    /// Whether the user could give an example, and has not.
    pub(crate) fn needs_example(&self) -> bool {
        self.types != "()" && self.examples.is_empty()
    }

    /// How the user can help if the test finds no good arguments.
    pub(crate) fn example_advice(&self) -> String {
        let Method { name, types, .. } = self;
        format!(
            "Give an example of arguments that it accepts, as a tuple of type `{types}`:\n\n    \
             little_raft_methods::check::Check::new().example(\"{name}\", …).run(…)"
        )
    }

    /// Whether a test should see this method change the state.
    pub(crate) fn may_change_state(&self) -> bool {
        self.changes_state && !self.changes_nothing
    }

    fn draw(&self, random: &mut Random, corpus: &mut Corpus) -> Result<Arguments, Refusal> {
        let Some(example) = self.examples.choose(random) else {
            return (self.draw)(random, corpus);
        };
        if random.random_ratio(1, 4) {
            // The example may not reach all that the method does.
            let mut value = example.value.clone();
            value.forget_one(random);
            if let Some(arguments) = (self.draw_like)(&value, random, corpus) {
                return Ok(arguments);
            }
        }
        Ok(example.arguments.clone())
    }
}

fn remember_arguments<A: Serialize + DeserializeOwned>(
    arguments: &A, corpus: &mut Corpus,
) -> Arguments {
    corpus.add(arguments);
    Arguments::new(arguments)
}

fn read_example<A: Serialize + DeserializeOwned>(untyped: &[u8]) -> Result<Example, String> {
    let mut from = rmp_serde::Deserializer::from_read_ref(untyped).with_human_readable();
    let arguments = A::deserialize(&mut from).map_err(|error| error.to_string())?;
    let value = Value::whole(&arguments);
    Ok(Example { untyped: untyped.to_vec(), arguments: Arguments::new(&arguments), value })
}

fn remember<R: Serialize + DeserializeOwned>(result: &[u8], corpus: &mut Corpus) {
    if let Ok(result) = decode::<R>(result, &[]) {
        corpus.add(&result);
    }
}

fn show<R: Serialize + DeserializeOwned>(result: &[u8]) -> String {
    match decode::<R>(result, &[]) {
        Ok(result) => format!("{:?}", to_debug(&result)),
        Err(_) => "something unreadable".into(),
    }
}

/// A call with its arguments.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) method: Arc<Method>,
    pub(crate) arguments: Arguments,
}

impl Call {
    fn draw(methods: &[Arc<Method>], random: &mut Random, corpus: &mut Corpus) -> Option<Call> {
        let method = methods.choose(random)?.clone();
        let arguments = method.draw(random, corpus).ok()?;
        Some(Call { method, arguments })
    }

    /// True if the arguments are one of the method's examples, or if it has no examples.
    pub(crate) fn is_usual(&self) -> bool {
        let is_same = |example: &Example| example.arguments.bytes == self.arguments.bytes;
        let examples = &self.method.examples;
        examples.is_empty() || examples.iter().any(is_same)
    }

    /// Adds the values in `reply` to the corpus, so that later calls can use them as arguments.
    pub(crate) fn remember(&self, reply: &[u8], corpus: &mut Corpus) {
        (self.method.remember)(reply, corpus);
    }

    /// What a client learns from a reply. A blocking query has an empty reply while it is waiting.
    pub(crate) fn show_reply(&self, reply: &[u8]) -> String {
        if reply.is_empty() { "nothing yet".into() } else { (self.method.show)(reply) }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.method.name, self.arguments.text)
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The methods of a service.
#[derive(Clone, Default)]
pub(crate) struct AllMethods {
    commands: Vec<Arc<Method>>,
    queries: Vec<Arc<Method>>,
    /// The methods that the cluster calls by itself.
    pub(crate) timers: Vec<&'static str>,
    /// The values in all examples. They are tried for every method.
    pub(crate) corpus: Corpus,
}

impl AllMethods {
    /// Finds a method.
    ///
    /// # Panics
    /// If there is no such method.
    #[track_caller]
    fn find(&mut self, name: &str) -> &mut Method {
        let mut methods = self.commands.iter_mut().chain(&mut self.queries);
        match methods.find(|method| method.name == name) {
            Some(method) => Arc::make_mut(method),
            None => panic!("there is no callable method named `{name}`"),
        }
    }

    /// See [`Check::example`](super::Check::example).
    #[track_caller]
    pub(crate) fn add_example(&mut self, name: &str, arguments: &impl Serialize) {
        let method = self.find(name);
        let mut untyped = Vec::new();
        let mut to =
            rmp_serde::Serializer::new(&mut untyped).with_struct_map().with_human_readable();
        let written = arguments.serialize(&mut to).map_err(|error| error.to_string());
        if let Err(error) = written.and_then(|()| method.add_example(&untyped)) {
            let text = as_source(arguments);
            let types = &method.types;
            panic!("the example {text} does not fit `{name}`, which takes {types}: {error}");
        }
        self.corpus.add(arguments);
    }

    /// See [`Check::changes_nothing`](super::Check::changes_nothing).
    #[track_caller]
    pub(crate) fn changes_nothing(&mut self, name: &str) {
        self.find(name).changes_nothing = true;
    }

    /// The method with this name.
    pub(crate) fn get(&self, name: &str) -> Option<&Method> {
        self.all().find(|method| method.name == name)
    }

    /// Copies the examples from `other` for the methods that both have.
    pub(crate) fn take_examples(&mut self, other: &AllMethods) {
        for method in self.commands.iter_mut().chain(&mut self.queries) {
            let Some(other) = other.get(method.name) else { continue };
            for example in &other.examples {
                // An older program may not be able to decode the example.
                let _ = Arc::make_mut(method).add_example(&example.untyped);
            }
        }
    }

    /// All methods.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Method> {
        self.commands.iter().chain(&self.queries).map(|method| &**method)
    }

    /// Why the methods cannot be tested, or `None` if they can.
    pub(crate) fn error(&self) -> Option<String> {
        if self.commands.is_empty() && self.queries.is_empty() {
            let advice = "put `#[replicated]` on its methods";
            return Some(format!("there are no methods to call: {advice}"));
        }
        let mut random = Random::seed_from_u64(0);
        for method in self.all() {
            if let Err(refusal) = method.draw(&mut random, &mut self.corpus.clone()) {
                let advice = method.example_advice();
                let name = method.name;
                return Some(format!(
                    "No random arguments fit `{name}`: {refusal}.\n\n{advice}\n\n\
                     A method may have several examples. For an enum with `tag` or `untagged`, \
                     give one for each variant."
                ));
            }
        }
        None
    }

    /// Generates a call that changes the state.
    pub(crate) fn draw_command(&self, random: &mut Random, corpus: &mut Corpus) -> Option<Call> {
        Call::draw(&self.commands, random, corpus)
    }

    /// Generates a call that reads the state.
    pub(crate) fn draw_query(&self, random: &mut Random, corpus: &mut Corpus) -> Option<Call> {
        Call::draw(&self.queries, random, corpus)
    }
}

impl Methods for AllMethods {
    fn command<A, R>(&mut self, name: &'static str)
    where
        A: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        self.commands.push(Arc::new(Method::new::<A, R>(name, true)));
    }

    fn query<A, R>(&mut self, name: &'static str)
    where
        A: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        self.queries.push(Arc::new(Method::new::<A, R>(name, false)));
    }

    fn timer(&mut self, name: &'static str) {
        self.timers.push(name);
    }
}
