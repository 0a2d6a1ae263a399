//! Transactions, which are the only way for a client to write keys.
//!
//! A transaction is a list of compares and two lists of operations: one to run if all compares
//! hold, and one to run otherwise. An operation can be another transaction. We handle one in three
//! stages:
//!
//! 1. [`check_transaction`] rejects it if it is malformed, before it reaches the log.
//! 2. `plan` evaluates all compares, including nested ones, against the state before any write.
//! 3. `execute` runs the chosen operations. All their changes share one revision.
//!
//! An operation can still fail halfway through, for example because its lease does not exist. There
//! is no undo log for that: we keep a clone of the store from before, and put it back.

use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::proto::kv::Refusal;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::store::keys::ROW_BYTES;
use crate::store::{Allowance, Entry, Error, Key, NO_LEASE, Span, Store, TOO_LARGE, refuse};
use prost::Message;
use std::collections::BTreeSet;
use std::ops::Bound;
use tonic::Code;

/// The largest response to a write, in bytes. It has to be sent between nodes, and most clients
/// would not accept more anyway.
const MAX_RESPONSE: usize = 4 << 20;
/// How much a write may read in addition to its response. All other writes wait in the meantime, so
/// there has to be a limit, but this particular one is a judgement call.
const MAX_READS: usize = 64 << 20;
/// The response to a read-only transaction may exceed the size of the whole store by this much.
/// Without a limit, a transaction could list everything a thousand times over.
const MORE_THAN_ALL: usize = 64 << 20;
/// Including its nested transactions, a transaction may have this many times the steps allowed in
/// one list. Otherwise nesting would get around `transaction_steps`. The factor is arbitrary.
const MAX_LISTS: usize = 10;
/// How deeply transactions may be nested. Each level is two messages, and the decoder gives up at a
/// depth of 100. Without this limit, we could decode a request and then fail to decode the command
/// or outcome that wraps it.
const MAX_DEPTH: usize = 40;

const TOO_MANY: &str = "etcdserver: too many operations in txn request";

/// A transaction whose compares have been evaluated.
struct Plan {
    succeeded: bool,
    steps: Vec<Step>,
}

enum Step {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Nested(Plan),
}

impl Store {
    /// How much a read-only request may read in addition to its response. This is enough for the
    /// most expensive single range, which sorts all keys of the oldest revision by value. Without a
    /// limit, a few transactions with a thousand scans each would occupy all reading threads for
    /// minutes.
    pub(crate) fn max_reads(&self) -> usize {
        let changes = (self.history.end() - self.history.start()) as usize;
        MAX_READS + self.size_with_history() as usize + (self.len() + changes) * ROW_BYTES
    }

    /// Answers a read-only transaction.
    pub(crate) fn read_transaction(
        &self, txn: TxnRequest, allowance: &mut Allowance,
    ) -> Result<TxnResponse, Error> {
        let plan = self.plan(txn, allowance)?;
        let max_response = self.size_with_history() as usize + MORE_THAN_ALL;
        // `execute` also runs writes, so it needs a mutable store and the next revision. This plan
        // does not write, so we give it a clone, which is cheap.
        match self.clone().execute(plan, self.revision + 1, allowance) {
            // After `TooLarge`, the caller reserves more memory and retries. A refusal is final.
            Err(Error::TooLarge(bytes)) if bytes > max_response => {
                refuse(Code::ResourceExhausted, TOO_LARGE)?
            }
            result => result,
        }
    }

    /// Applies a transaction atomically. If its response would exceed `response_limit` bytes, this
    /// changes nothing and returns the size, so that the proposer can reserve more memory and
    /// retry.
    pub(super) fn write(
        &mut self, txn: TxnRequest, response_limit: u64,
    ) -> Result<CommandResult, Error> {
        let mut allowance = Allowance::for_write(MAX_RESPONSE, MAX_READS);
        let plan = self.plan(txn, &mut allowance)?;
        // The most common write needs no clone to roll back to. A single put has a short response,
        // and if it fails, it does so before changing anything.
        let is_single_put =
            matches!(plan.steps[..], [Step::Put(PutRequest { prev_kv: false, .. })]);
        let before = if is_single_put { None } else { Some(self.clone()) };

        let failure = match self.execute(plan, self.revision + 1, &mut allowance) {
            Ok(mut response)
                if is_single_put || response.encoded_len() as u64 <= response_limit =>
            {
                self.finish_write();
                response.header = self.header();
                return Ok(CommandResult::Txn(response));
            }
            Ok(response) => Ok(CommandResult::ResponseBytes(response.encoded_len() as u64)),
            Err(error) => Err(error),
        };
        if let Some(before) = before {
            *self = before;
        }
        failure
    }

    /// Evaluates all compares, including those of nested transactions, before anything is written.
    fn plan(&self, txn: TxnRequest, allowance: &mut Allowance) -> Result<Plan, Error> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && self.holds(compare, allowance)?;
        }
        let mut steps = Vec::new();
        for RequestOp { request } in if succeeded { txn.success } else { txn.failure } {
            steps.push(match request {
                Some(Op::RequestRange(range)) => Step::Range(range),
                Some(Op::RequestPut(put)) => Step::Put(put),
                Some(Op::RequestDeleteRange(delete)) => Step::Delete(delete),
                Some(Op::RequestTxn(txn)) => Step::Nested(self.plan(txn, allowance)?),
                None => continue,
            });
        }
        Ok(Plan { succeeded, steps })
    }

    /// Whether `compare` holds for every key in its range. As in etcd, an empty range counts as one
    /// key whose numbers are all 0, and for which any comparison of the value is false.
    fn holds(&self, compare: &Compare, allowance: &mut Allowance) -> Result<bool, Error> {
        let mut is_empty = true;
        for (_, entry) in self.span(Span::new(&compare.key, &compare.range_end)) {
            is_empty = false;
            allowance.visit_keys(1)?;
            if !self.entry_satisfies(entry, compare, allowance)? {
                return Ok(false);
            }
        }
        let has_value = compare.target() == CompareTarget::Value;
        Ok(!is_empty
            || (!has_value && self.entry_satisfies(&Entry::default(), compare, allowance)?))
    }

    fn entry_satisfies(
        &self, entry: &Entry, compare: &Compare, allowance: &mut Allowance,
    ) -> Result<bool, Error> {
        let (number, value): (i64, &[u8]) = match (compare.target(), &compare.target_union) {
            (CompareTarget::Version, Some(TargetUnion::Version(number)))
            | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
            | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
            | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => (*number, &[]),
            (CompareTarget::Value, Some(TargetUnion::Value(value))) => (0, value),
            // Like etcd, we ignore an operand that belongs to another target.
            _ => (0, &[]),
        };
        let is_equality =
            matches!(compare.result(), CompareResult::Equal | CompareResult::NotEqual);
        let order = match compare.target() {
            CompareTarget::Version => entry.version.cmp(&number),
            CompareTarget::Create => entry.created.cmp(&number),
            CompareTarget::Mod => entry.modified.cmp(&number),
            CompareTarget::Lease => entry.lease.cmp(&number),
            // Values of different lengths cannot be equal, so we need not read from disk.
            CompareTarget::Value if is_equality && entry.value_bytes != value.len() => {
                entry.value_bytes.cmp(&value.len())
            }
            CompareTarget::Value => {
                allowance.read_value(entry)?;
                self.value(entry)?[..].cmp(value)
            }
        };
        Ok(match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
        })
    }

    /// Runs the steps of `plan`, and records their changes under the revision `next`. If this
    /// fails, the caller has to roll back.
    fn execute(
        &mut self, plan: Plan, next: i64, allowance: &mut Allowance,
    ) -> Result<TxnResponse, Error> {
        let mut responses = Vec::new();
        for step in plan.steps {
            let mut response = match step {
                Step::Range(range) => OpResponse::ResponseRange(self.range(&range, allowance)?),
                Step::Put(put) => OpResponse::ResponsePut(self.put(put, next, allowance)?),
                Step::Delete(delete) => {
                    OpResponse::ResponseDeleteRange(self.delete_range(&delete, next, allowance)?)
                }
                Step::Nested(plan) => OpResponse::ResponseTxn(self.execute(plan, next, allowance)?),
            };
            let has_written = self.history.latest() == next;
            let revision = if has_written { next } else { self.revision };
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            match &mut response {
                OpResponse::ResponseRange(response) => response.header = header,
                OpResponse::ResponsePut(response) => response.header = header,
                OpResponse::ResponseDeleteRange(response) => response.header = header,
                // As in etcd, a nested transaction has an empty header.
                OpResponse::ResponseTxn(response) => {
                    response.header = Some(ResponseHeader::default());
                }
            }
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: None, succeeded: plan.succeeded, responses })
    }

    fn put(
        &mut self, put: PutRequest, revision: i64, allowance: &mut Allowance,
    ) -> Result<PutResponse, Error> {
        let key = Key::from(put.key.as_ref());
        let old = self.keys.get(&key).copied();
        if (put.ignore_value || put.ignore_lease) && old.is_none() {
            return refuse(Code::InvalidArgument, "etcdserver: key not found")?;
        }
        if put.lease != 0 && self.leases.get(put.lease).is_none() {
            return refuse(Code::NotFound, NO_LEASE)?;
        }
        let prev_kv = match &old {
            Some(old) if put.prev_kv => self.key_values(&[(&key[..], old)], true, allowance)?.pop(),
            _ => None,
        };
        let mut entry = old.unwrap_or(Entry { created: revision, ..Entry::default() });
        entry.modified = revision;
        entry.version += 1;
        if !put.ignore_lease {
            entry.lease = put.lease;
        }
        self.put_key(key, entry, (!put.ignore_value).then_some(put.value), revision);
        self.puts += 1;
        Ok(PutResponse { header: None, prev_kv })
    }

    fn delete_range(
        &mut self, delete: &DeleteRangeRequest, revision: i64, allowance: &mut Allowance,
    ) -> Result<DeleteRangeResponse, Error> {
        let span = Span::new(&delete.key, &delete.range_end);
        let deleted = span.ranks(&self.keys).len() as i64;
        let previous = if delete.prev_kv { self.span(span).collect() } else { Vec::new() };
        let prev_kvs = self.key_values(&previous, true, allowance)?;
        self.delete_keys(span, revision);
        Ok(DeleteRangeResponse { header: None, deleted, prev_kvs })
    }
}

/// The operations in both branches of a transaction, without descending into nested ones.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

/// Whether no branch of a transaction writes.
pub(crate) fn only_reads(txn: &TxnRequest) -> bool {
    operations(txn).all(|operation| match operation {
        Op::RequestRange(_) => true,
        Op::RequestTxn(txn) => only_reads(txn),
        _ => false,
    })
}

/// The puts in all branches of a transaction, including nested ones.
pub(crate) fn puts(txn: &TxnRequest) -> Vec<&PutRequest> {
    let mut found = Vec::new();
    for operation in operations(txn) {
        match operation {
            Op::RequestPut(put) => found.push(put),
            Op::RequestTxn(inner) => found.extend(puts(inner)),
            _ => {}
        }
    }
    found
}

/// The keys that a list of operations writes.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletions: Vec<Span<'a>>,
}

impl<'a> Written<'a> {
    /// Whether one of our deletions covers one of `puts`. For each range, it is enough to test the
    /// first put at or after its start.
    fn deletes_any(&self, puts: &BTreeSet<&[u8]>) -> bool {
        self.deletions.iter().any(|span| {
            let from = (Bound::Included(span.start), Bound::Unbounded);
            puts.range::<[u8], _>(from).next().is_some_and(|key| span.contains(key))
        })
    }

    /// Adds another operation's writes. Fails if that would put a key twice, or both put and delete
    /// it.
    fn add(&mut self, mut other: Written<'a>) -> Result<(), Refusal> {
        let is_double = !self.puts.is_disjoint(&other.puts)
            || self.deletes_any(&other.puts)
            || other.deletes_any(&self.puts);
        if is_double {
            return refuse(Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
        }
        self.puts.append(&mut other.puts);
        self.deletions.append(&mut other.deletions);
        Ok(())
    }
}

/// Rejects a transaction that could never succeed, so that it does not enter the log. `max_steps`
/// limits the length of each list of compares or operations.
///
/// # Errors
/// Fails if the transaction is too large, writes a key twice, or has an invalid operation.
pub fn check_transaction(txn: &TxnRequest, max_steps: usize) -> Result<(), Refusal> {
    if count_steps(txn) > max_steps.saturating_mul(MAX_LISTS) || depth(txn) > MAX_DEPTH {
        return refuse(Code::InvalidArgument, TOO_MANY);
    }
    check_branches(txn, max_steps).map(drop)
}

fn depth(txn: &TxnRequest) -> usize {
    let depth_of = |operation: &Op| match operation {
        Op::RequestTxn(inner) => depth(inner),
        _ => 0,
    };
    1 + operations(txn).map(depth_of).max().unwrap_or(0)
}

/// Counts the compares and operations of a transaction, including nested ones.
fn count_steps(txn: &TxnRequest) -> usize {
    let mut steps = txn.compare.len();
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        steps += 1;
        if let Some(Op::RequestTxn(inner)) = request {
            steps += count_steps(inner);
        }
    }
    steps
}

/// Validates a transaction, and returns the keys that it may write.
fn check_branches(txn: &TxnRequest, max_steps: usize) -> Result<Written<'_>, Refusal> {
    let lists = [txn.compare.len(), txn.success.len(), txn.failure.len()];
    if lists.iter().any(|list| *list > max_steps) {
        return refuse(Code::InvalidArgument, TOO_MANY);
    }
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return refuse(Code::InvalidArgument, "etcdserver: key is not provided");
    }
    // Only one of the two branches runs, so it is fine for both to write the same key.
    let mut written = check_operations(&txn.success, max_steps)?;
    let other = check_operations(&txn.failure, max_steps)?;
    written.puts.extend(other.puts);
    written.deletions.extend(other.deletions);
    Ok(written)
}

/// Validates a list of operations, and returns the keys that they write.
fn check_operations(operations: &[RequestOp], max_steps: usize) -> Result<Written<'_>, Refusal> {
    let mut all = Written::default();
    for RequestOp { request } in operations {
        let mut one = Written::default();
        let key = match request {
            Some(Op::RequestRange(range)) => {
                range.check_sorting()?;
                &range.key
            }
            Some(Op::RequestPut(put)) => {
                if put.ignore_value && !put.value.is_empty() {
                    return refuse(Code::InvalidArgument, "etcdserver: value is provided");
                }
                if put.ignore_lease && put.lease != 0 {
                    return refuse(Code::InvalidArgument, "etcdserver: lease is provided");
                }
                one.puts.insert(&put.key);
                &put.key
            }
            Some(Op::RequestDeleteRange(delete)) => {
                one.deletions.push(Span::new(&delete.key, &delete.range_end));
                &delete.key
            }
            Some(Op::RequestTxn(txn)) => {
                all.add(check_branches(txn, max_steps)?)?;
                continue;
            }
            // The text is misleading, but it is what etcd answers to an empty operation.
            None => return refuse(Code::InvalidArgument, "etcdserver: key not found"),
        };
        if key.is_empty() {
            return refuse(Code::InvalidArgument, "etcdserver: key is not provided");
        }
        all.add(one)?;
    }
    Ok(all)
}
