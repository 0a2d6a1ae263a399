//! The replicated map, and the gRPC service through which clients reach it.

use crate::proto::store_server::Store;
use crate::proto::{Empty, Entry, Id, Key, Member, Table, Value};
use little_raft_node::{Bootstrap, Call, CallError, Connect, replicated};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};

/// The state of which every node has a copy. The node keeps its log and snapshots on disk.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Map {
    entries: BTreeMap<String, String>,
}

#[replicated]
impl Map {
    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<String> {
        self.entries.get(key).cloned()
    }

    /// Gives a key a value, and returns the previous one.
    pub fn put(&mut self, key: String, value: String) -> Option<String> {
        self.entries.insert(key, value)
    }

    /// Deletes a key, and returns its value.
    pub fn delete(&mut self, key: &str) -> Option<String> {
        self.entries.remove(key)
    }
}

/// Passes each request to the node in this process, which forwards it to the leader if necessary.
pub(crate) struct StoreService {
    pub(crate) map: MapClient,
}

type Reply<T> = Result<Response<T>, Status>;

/// Waits for a call. If it fails, the code tells our client whether it is safe to try again.
async fn finish<R: DeserializeOwned>(call: Call<R>) -> Result<R, Status> {
    call.await.map_err(|error| match error {
        CallError::NotDone(reason) => Status::unavailable(reason),
        CallError::Invalid(reason) => Status::invalid_argument(reason),
        error => Status::unknown(error.to_string()),
    })
}

async fn value_of(call: Call<Option<String>>) -> Reply<Value> {
    Ok(Response::new(Value { value: finish(call).await? }))
}

async fn done(call: Call<()>) -> Reply<Empty> {
    finish(call).await?;
    Ok(Response::new(Empty {}))
}

#[tonic::async_trait]
impl Store for StoreService {
    async fn get(&self, request: Request<Key>) -> Reply<Value> {
        value_of(self.map.get(&request.get_ref().key)).await
    }

    async fn put(&self, request: Request<Entry>) -> Reply<Value> {
        let Entry { key, value } = request.into_inner();
        value_of(self.map.put(key, value)).await
    }

    async fn delete(&self, request: Request<Key>) -> Reply<Value> {
        value_of(self.map.delete(&request.get_ref().key)).await
    }

    async fn bootstrap(&self, _: Request<Empty>) -> Reply<Empty> {
        done(self.map.client().bootstrap(Bootstrap::new())).await
    }

    async fn add(&self, request: Request<Member>) -> Reply<Empty> {
        let Member { id, address } = request.into_inner();
        done(self.map.client().add_node(id, address)).await
    }

    async fn remove(&self, request: Request<Id>) -> Reply<Empty> {
        done(self.map.client().remove_node(request.get_ref().id)).await
    }

    async fn make_leader(&self, request: Request<Id>) -> Reply<Empty> {
        done(self.map.client().transfer_leadership(request.get_ref().id)).await
    }

    async fn status(&self, _: Request<Empty>) -> Reply<Table> {
        let status = finish(self.map.client().status()).await?;
        Ok(Response::new(Table { text: status.to_string() }))
    }
}
