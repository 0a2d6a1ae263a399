//! The replicated map, and the gRPC service through which clients reach it.

use crate::proto::store_server::Store;
use crate::proto::{Empty, Entry, Key, Member, Members, Value};
use little_raft_cluster::{Advice, Error, Handle, Pending, ReplicaID, State};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tonic::{Request, Response, Status};

/// The state of which every process has a copy. The library keeps its log and snapshots on disk.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Map {
    entries: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Put { key: String, value: String },
    Delete { key: String },
}

impl State for Map {
    type Command = Command;
    /// The key's previous value.
    type Outcome = Option<String>;

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Put { key, value } => self.entries.insert(key, value),
            Command::Delete { key } => self.entries.remove(&key),
        }
    }
}

/// Passes each request to the replica in this process, which forwards it to the leader if
/// necessary.
pub(crate) struct StoreService {
    pub(crate) replica: Handle<Map>,
}

type Reply<T> = Result<Response<T>, Status>;

/// The code tells our client whether it is safe to try again.
fn failed(error: Error) -> Status {
    let text = error.to_string();
    match error.advice() {
        Advice::OutcomeUnknown => Status::unknown(text),
        Advice::Retry => Status::unavailable(text),
        Advice::GiveUp => Status::invalid_argument(text),
    }
}

fn value(result: Result<Option<String>, Error>) -> Reply<Value> {
    Ok(Response::new(Value { value: result.map_err(failed)? }))
}

async fn done(change: Pending<()>) -> Reply<Empty> {
    change.await.map_err(failed)?;
    Ok(Response::new(Empty {}))
}

#[tonic::async_trait]
impl Store for StoreService {
    async fn get(&self, request: Request<Key>) -> Reply<Value> {
        let Key { key } = request.into_inner();
        value(self.replica.read(|map| map.entries.get(&key).cloned()).await)
    }

    async fn put(&self, request: Request<Entry>) -> Reply<Value> {
        let entry = request.into_inner();
        value(self.replica.submit(Command::Put { key: entry.key, value: entry.value }).await)
    }

    async fn delete(&self, request: Request<Key>) -> Reply<Value> {
        let Key { key } = request.into_inner();
        value(self.replica.submit(Command::Delete { key }).await)
    }

    async fn add(&self, request: Request<Member>) -> Reply<Empty> {
        done(self.replica.add_voter(&request.get_ref().address)).await
    }

    async fn remove(&self, request: Request<Member>) -> Reply<Empty> {
        done(self.replica.remove_member(&request.get_ref().address)).await
    }

    async fn make_leader(&self, request: Request<Member>) -> Reply<Empty> {
        done(self.replica.transfer_leadership(&request.get_ref().address)).await
    }

    async fn status(&self, _: Request<Empty>) -> Reply<Members> {
        let status = self.replica.status().ok_or_else(|| failed(Error::Stopped))?;
        let addresses = self.replica.members();
        let locate = |ids: &BTreeSet<ReplicaID>| {
            let mut found = Vec::from_iter(ids.iter().filter_map(|id| addresses.get(id)).cloned());
            found.sort();
            found
        };
        Ok(Response::new(Members {
            leader: status.leader.and_then(|id| addresses.get(&id)).cloned(),
            voters: locate(&status.membership.voters),
            learners: locate(&status.membership.learners),
        }))
    }
}
