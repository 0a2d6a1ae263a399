//! etcd's `KV` service: ranges, puts, deletes, transactions and compaction.
//!
//! Every write is wrapped in a transaction, so the store has only one way to change keys. Reads,
//! and transactions that cannot write, never enter the log: we answer them from this node's store
//! once it has caught up with the leader.

use crate::api::{
    Client, ResponseStream, RpcResult, Server, client_of, mismatched_response, until,
};
use crate::budget::SMALL;
use crate::proto::etcdserverpb::kv_server::Kv;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, DeleteRangeResponse, Done, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseHeader, TxnRequest,
    TxnResponse,
};
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Caller, Command, Refusal};
use crate::store::{self, Allowance, Span, Store, check_transaction, only_reads, puts};
use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// `RangeStream` closes a message at this many bytes, which leaves room for one more large value
/// within the 4 MB that most clients accept.
const MAX_CHUNK: usize = 1 << 20;
/// For estimating a response: the overhead of each operation, and of each key beyond its own bytes.
/// Both are rough. If we guess too low, the write just takes a second attempt.
const OPERATION_BYTES: usize = 32;
const KEY_BYTES: usize = 64;
/// Our guess for the size of a range that a write returns. It is below [`SMALL`], so that the first
/// attempt need not wait for memory.
const RANGE_BYTES: usize = 8 << 10;

/// The position of a `RangeStream`. It holds no keys, so a client that stops reading costs little.
#[derive(Clone)]
struct RangeCursor {
    server: Arc<Server>,
    client: Arc<Client>,
    /// The request, pinned to the stream's revision, and starting at the first key not yet sent.
    request: RangeRequest,
    sent: i64,
    /// The store's revision when the stream started.
    header_revision: i64,
}

fn check_range(store: &Store, caller: &Caller, request: &RangeRequest) -> Result<(), Refusal> {
    store.access().check_keys(caller, Span::new(&request.key, &request.range_end), Type::Read)
}

/// Estimates the size of a transaction's response from this node's store, which may be a little
/// behind.
fn expected_response_bytes(txn: &TxnRequest, store: &Store) -> usize {
    let keys = |key: &Bytes, end: &Bytes| {
        if !end.is_empty() {
            return RANGE_BYTES;
        }
        let value = store.get(key).map_or(0, |entry| entry.value_bytes);
        // Allow an eighth more, in case the value grows before the write is applied.
        KEY_BYTES + key.len() + value + value / 8
    };
    let mut bytes = 0;
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        bytes += OPERATION_BYTES;
        bytes += match request {
            Some(Op::RequestPut(put)) if put.prev_kv => keys(&put.key, &Bytes::new()),
            Some(Op::RequestRange(range)) => keys(&range.key, &range.range_end),
            Some(Op::RequestDeleteRange(delete)) if delete.prev_kv => {
                keys(&delete.key, &delete.range_end)
            }
            Some(Op::RequestTxn(inner)) => expected_response_bytes(inner, store),
            _ => 0,
        };
    }
    OPERATION_BYTES + bytes
}

impl Server {
    /// Validates a range request, and waits until this node's store is recent enough to answer it.
    async fn prepare_range(&self, caller: &Caller, request: &RangeRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            return Err(Status::invalid_argument("etcdserver: key is not provided"));
        }
        request.check_sorting()?;
        if request.serializable {
            self.own_store_for(caller, |store| check_range(store, caller, request)).await?;
        } else {
            self.database.read().await?;
        }
        Ok(())
    }

    pub(crate) async fn read_range(
        &self, client: &Client, request: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        self.prepare_range(&client.caller, request).await?;
        let caller = client.caller.clone();
        let request = request.clone();

        let build = move |store: &Store, allowance: &mut Allowance| {
            check_range(store, &caller, &request)?;
            Ok(RangeResponse { header: store.header(), ..store.range(&request, allowance)? })
        };
        let mut response = self.respond_from_disk(client, build).await?;
        self.complete_header(&mut response.header);
        Ok(response)
    }

    pub(crate) async fn transact(
        &self, client: &Client, txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let limits = &self.database.config().limits;
        let has_long_key = puts(&txn).iter().any(|put| put.key.len() > limits.key_bytes);
        if has_long_key || txn.encoded_len() > limits.transaction_bytes {
            return Err(Status::invalid_argument("etcdserver: request is too large"));
        }
        check_transaction(&txn, limits.transaction_steps)?;
        if !only_reads(&txn) {
            return self.write_transaction(client, txn).await;
        }
        self.database.read().await?;
        let caller = client.caller.clone();

        let build = move |store: &Store, allowance: &mut Allowance| {
            store.access().check_transaction(&caller, &txn)?;
            Ok(TxnResponse {
                header: store.header(),
                ..store.read_transaction(txn.clone(), allowance)?
            })
        };
        let mut response = self.respond_from_disk(client, build).await?;
        self.complete_header(&mut response.header);
        Ok(response)
    }

    /// Proposes a transaction that may write.
    ///
    /// Its response travels between nodes and has to fit into the memory budget, but we only learn
    /// its size when it is applied. So we reserve memory for an estimate, and put that limit into
    /// the command. If the response turns out to be larger, the store changes nothing and tells us
    /// the real size, and we try again.
    async fn write_transaction(
        &self, client: &Client, txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let store = self.store_for_user(&client.caller).await?;
        let mut limit = expected_response_bytes(&txn, &store);
        drop(store);
        if !puts(&txn).is_empty() {
            self.check_space().await?;
        }
        let caller = Some(client.caller.clone());
        let mut command = Command { caller, action: Some(Action::Txn(txn)), ..Command::default() };
        loop {
            command.response_limit = limit as u64;
            let charge = match limit > SMALL {
                true => Some(client.memory.charge_response(limit).await?),
                false => None,
            };
            match self.propose(client, &command).await? {
                CommandResult::Txn(mut response) => {
                    if let Some(charge) = charge {
                        client.memory.attach(charge);
                    }
                    self.complete_header(&mut response.header);
                    return Ok(response);
                }
                // Ask for an eighth more, because the data may grow again before the retry.
                CommandResult::ResponseBytes(bytes) => limit = (bytes + bytes / 8) as usize,
                _ => return Err(mismatched_response()),
            }
        }
    }

    /// Runs a single operation as a transaction.
    async fn operate(
        &self, client: &Client, operation: Op,
    ) -> Result<(Option<ResponseHeader>, OpResponse), Status> {
        let success = vec![RequestOp { request: Some(operation) }];
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let mut response = self.transact(client, txn).await?;
        let operation = response.responses.pop().and_then(|response| response.response);
        Ok((response.header, operation.ok_or_else(mismatched_response)?))
    }

    pub(crate) async fn put_key(
        &self, client: &Client, put: PutRequest,
    ) -> Result<PutResponse, Status> {
        match self.operate(client, Op::RequestPut(put)).await? {
            (header, OpResponse::ResponsePut(response)) => Ok(PutResponse { header, ..response }),
            _ => Err(mismatched_response()),
        }
    }

    pub(crate) async fn delete_keys(
        &self, client: &Client, delete: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        match self.operate(client, Op::RequestDeleteRange(delete)).await? {
            (header, OpResponse::ResponseDeleteRange(response)) => {
                Ok(DeleteRangeResponse { header, ..response })
            }
            _ => Err(mismatched_response()),
        }
    }
}

impl RangeCursor {
    /// Reads the next chunk of keys. Only the last chunk has a header, `more` and `count`.
    fn chunk(
        &self, store: &Store, allowance: &mut Allowance,
    ) -> Result<RangeResponse, store::Error> {
        let request = &self.request;
        check_range(store, &self.client.caller, request)?;
        let span = Span::new(&request.key, &request.range_end);
        let keys = store.keys_at(request.revision, span, allowance)?;
        let left = span.ranks(&keys).len();
        let wanted = match request.limit {
            _ if request.count_only => 0,
            ..=0 => left,
            limit => left.min((limit - self.sent) as usize),
        };
        let mut found = Vec::new();
        let mut bytes = 0;
        for (key, entry) in span.of(&keys).take(wanted) {
            if bytes >= MAX_CHUNK {
                break;
            }
            bytes += entry.response_bytes(key, !request.keys_only);
            found.push((key, entry));
        }
        let kvs = store.key_values(&found, !request.keys_only, allowance)?;
        if kvs.len() < wanted {
            return Ok(RangeResponse { kvs, ..RangeResponse::default() });
        }
        Ok(RangeResponse {
            header: self.server.header(self.header_revision),
            kvs,
            more: wanted < left && !request.count_only,
            count: self.sent + left as i64,
        })
    }

    /// Returns the next message, and the cursor to continue with unless that was the last one.
    async fn next(mut self) -> Result<(RangeStreamResponse, Option<RangeCursor>), Status> {
        let cursor = self.clone();
        let build = move |store: &Store, allowance: &mut Allowance| cursor.chunk(store, allowance);
        let chunk = self.server.respond_from_disk(&self.client, build).await?;
        if let Some(last) = chunk.kvs.last() {
            // Appending a zero byte gives the smallest key after this one.
            self.request.key = [&last.key[..], &[0]].concat().into();
            self.sent += chunk.kvs.len() as i64;
        }
        let cursor = chunk.header.is_none().then_some(self);
        Ok((RangeStreamResponse { range_response: Some(chunk) }, cursor))
    }
}

#[tonic::async_trait]
impl Kv for Arc<Server> {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        self.read_range(&*client_of(&request)?, request.get_ref()).await.map(Response::new)
    }

    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    async fn range_stream(
        &self, request: Request<RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        let client = client_of(&request)?;
        let mut request = request.into_inner();
        let is_sorted =
            request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend;
        if is_sorted || request.has_filter() {
            let message = "RangeStream cannot sort, or filter by revision; use Range instead";
            return Err(Status::unimplemented(message));
        }
        self.prepare_range(&client.caller, &request).await?;
        let header_revision = self.database.store()?.revision();
        if request.revision <= 0 {
            request.revision = header_revision;
        }
        let interrupted = self.interrupted(&client);
        let cursor =
            RangeCursor { server: self.clone(), client, request, sent: 0, header_revision };
        let chunks = stream::try_unfold(Some(cursor), |cursor| async move {
            let Some(cursor) = cursor else { return Ok(None) };
            cursor.next().await.map(Some)
        });
        Ok(Response::new(until(interrupted, chunks)))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let client = client_of(&request)?;
        self.put_key(&client, request.into_inner()).await.map(Response::new)
    }

    async fn delete_range(
        &self, request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let client = client_of(&request)?;
        self.delete_keys(&client, request.into_inner()).await.map(Response::new)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let client = client_of(&request)?;
        self.transact(&client, request.into_inner()).await.map(Response::new)
    }

    async fn compact(&self, request: Request<CompactRequest>) -> RpcResult<Done> {
        self.change_only(&*client_of(&request)?, Action::Compact(*request.get_ref())).await
    }
}
