//! Simulates a struct with `#[replicated]` methods.

use crate::engine::os::scheduler::count;
use crate::plan::{self, GROUP, Replica, Running, downcast};
use crate::simulation::Simulation;
use little_raft_cluster::store::{Bytes, Encode};
use little_raft_cluster::{Config, Host};
use little_raft_methods::macros::{Command, InMemory, Methods, Outcome};
use little_raft_methods::{Replicated, Service, ServiceStore};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::rc::Rc;

/// Begins a simulation of a `#[replicated]` struct that lives in memory. It needs the feature
/// `methods`. In your assertions, `now()` and `version()` work as they do in a method.
///
/// If a fault ends a migration, our operator runs `migrate`. The test fails unless the cluster
/// reaches your version in the end, and also if a method panics.
///
/// ```
/// use little_raft_methods::replicated;
/// use little_raft_testkit::{simulate_methods, unique_id};
/// use std::time::Duration;
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// pub struct Shop { orders: Vec<u64> }
///
/// #[replicated]
/// impl Shop {
///     pub fn order(&mut self, id: u64) {
///         assert!(!self.orders.contains(&id), "order {id} was placed twice");
///         self.orders.push(id);
///     }
/// }
///
/// simulate_methods::<Shop>()
///     .client(|node| {
///         let id = unique_id();
///         let shop = node.client().with_key(&id.to_string(), Duration::from_secs(3600));
///         while shop.order(id).wait().is_err() {}
///     })
///     .seeds(0..2)
///     .run();
/// ```
pub fn simulate_methods<S>() -> Simulation<Replicated<S>, S>
where
    S: Service<Kind = InMemory> + Clone + Serialize + DeserializeOwned,
{
    let mut service = MethodService::<S> { methods: BTreeMap::new(), state: PhantomData };
    S::list_methods(&mut service);
    Simulation::of_value(service).task(|node: &Replicated<S>| {
        if node.migration_error().is_some() && node.leading_term().is_some() {
            count("repeated migrations");
            let _ = node.migrate().wait();
            crate::sleep(std::time::Duration::from_secs(2));
        }
    })
}

struct MethodService<S> {
    methods: BTreeMap<&'static str, Method>,
    state: PhantomData<fn() -> S>,
}

/// How to describe what a method takes and returns.
struct Method {
    arguments: fn(&[u8]) -> String,
    result: fn(&[u8]) -> String,
}

fn describe<V: Serialize + DeserializeOwned>(encoded: &[u8]) -> String {
    match little_raft_codec::decode::<V>(encoded, &[]) {
        Ok(value) => format!("{:?}", serde_fmt::to_debug(&value)),
        Err(error) => error.to_string(),
    }
}

impl<S> Methods for MethodService<S> {
    fn command<A, R>(&mut self, name: &'static str)
    where
        A: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        self.methods.insert(name, Method { arguments: describe::<A>, result: describe::<R> });
    }

    fn query<A, R>(&mut self, _: &'static str) {}

    fn timer(&mut self, _: &'static str) {}
}

impl<S: Service> plan::Service for MethodService<S> {
    fn start(&self, host: &Host, config: Config) -> io::Result<Rc<dyn Replica>> {
        let replica = Replicated::<S>::start(host, GROUP, config)?;
        Ok(Rc::new(Running { replica, handle_of: Replicated::handle }))
    }

    fn show(&self, store: &dyn Any, look: &mut dyn FnMut(&dyn Any)) {
        downcast::<ServiceStore<S>>(store).inspect(|state| look(state));
    }

    fn check_migrated(&self, replica: &dyn Replica) -> Result<(), String> {
        let node = downcast::<Replicated<S>>(replica.for_clients());
        match node.version() {
            version if version == S::VERSION => Ok(()),
            version => Err(node.migration_error().unwrap_or(format!("it has version {version}"))),
        }
    }

    fn describe_command(&self, command: &Bytes) -> Option<String> {
        let command = Command::decode(command, &[]).ok()?;
        let (method, arguments, key) = command.as_call()?;
        let arguments = (self.methods.get(method)?.arguments)(arguments).replace(",)", ")");
        let key = key.map(|key| format!(" with the key {key:?}")).unwrap_or_default();
        Some(format!("{method}{arguments}{key}"))
    }

    fn is_success(&self, outcome: &dyn Any) -> bool {
        matches!(downcast(outcome), Outcome::Returned(_) | Outcome::Remembered(_))
    }

    fn describe_outcome(&self, command: &Bytes, outcome: &dyn Any) -> String {
        let command = Command::decode(command, &[]).expect("we have described it");
        let (method, ..) = command.as_call().expect("we have described it");
        let Some(Method { result: describe, .. }) = self.methods.get(method) else {
            return "nothing".into();
        };
        match downcast(outcome) {
            Outcome::Returned(reply) => describe(&reply.encode().unwrap_or_default()),
            Outcome::Remembered(result) => {
                count("deduplicated calls");
                format!("the earlier result {}", describe(result))
            }
            Outcome::Failed(error) => format!("the error \"{error}\""),
            _ => "no result, because the method cannot run yet".into(),
        }
    }
}
