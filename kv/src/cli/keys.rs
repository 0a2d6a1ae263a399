//! `kv get`, `put`, `del`, `cas` and `list`.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::output::{Output, json_entry, preview, table};
use clap::{Args, ValueEnum};
use kv::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::request_op::Request as Op;
use kv::proto::etcdserverpb::response_op::Response as OpResponse;
use kv::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest,
};
use serde_json::json;
use std::io::{IsTerminal, Read, Write, stdin, stdout};
use std::path::PathBuf;

/// How fresh a response must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Consistency {
    /// It has everything that was written before
    #[default]
    Linearizable,
    /// What the asked node knows, which may be old
    Stale,
}

#[derive(Args)]
pub(crate) struct Get {
    /// The key
    key: String,
    /// The value that the key had at this revision
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    revision: i64,
    /// How fresh the response must be
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
}

#[derive(Args)]
pub(crate) struct Put {
    /// The key
    key: String,
    #[command(flatten)]
    source: Source,
    /// Delete the key after this time
    #[arg(long, value_name = "SECONDS", conflicts_with = "lease")]
    ttl: Option<i64>,
    /// Delete the key when this lease ends
    #[arg(long)]
    lease: Option<i64>,
}

#[derive(Args)]
pub(crate) struct Delete {
    /// The key
    key: String,
    /// Only if the key has not changed since this revision
    #[arg(long)]
    revision: Option<i64>,
}

#[derive(Args)]
pub(crate) struct CompareAndSwap {
    /// The key
    key: String,
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    condition: SwapCondition,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SwapCondition {
    /// The key has not changed since this revision, as `kv list` shows it
    #[arg(long)]
    revision: Option<i64>,
    /// The key does not exist
    #[arg(long)]
    absent: bool,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Source {
    /// The value; - reads it from standard input
    value: Option<String>,
    /// Read the value from a file
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct List {
    /// Only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// At most this many keys
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Leave the values out
    #[arg(long)]
    keys_only: bool,
    /// Print only how many keys there are
    #[arg(long)]
    count_only: bool,
    /// How fresh the response must be
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
}

impl Source {
    fn read(&self) -> Result<Vec<u8>, Failure> {
        match (&self.value, &self.file) {
            (Some(dash), None) if dash == "-" => {
                let mut value = Vec::new();
                stdin().lock().read_to_end(&mut value)?;
                Ok(value)
            }
            (Some(value), None) => Ok(value.clone().into_bytes()),
            (_, Some(file)) => std::fs::read(file).map_err(|error| {
                Failure::usage(format!("{} cannot be read: {error}", file.display()))
            }),
            (None, None) => Err(Failure::usage("give a value, - or --file")),
        }
    }
}

/// The range of all keys with a prefix.
pub(crate) fn prefix_range(prefix: &str) -> (Vec<u8>, Vec<u8>) {
    if prefix.is_empty() {
        return (vec![0], vec![0]);
    }
    // No byte of a text is 255, so the last one can be raised.
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (prefix.as_bytes().to_vec(), end)
}

pub(crate) async fn range(client: &Client, range: RangeRequest) -> Result<RangeResponse, Failure> {
    client.call(Repeat::Yes, range, KvClient::new, KvClient::range).await
}

pub(crate) async fn get(client: &Client, output: Output, get: Get) -> Result<(), Failure> {
    let request = RangeRequest {
        key: get.key.clone().into(),
        revision: get.revision,
        serializable: get.consistency == Consistency::Stale,
        ..RangeRequest::default()
    };
    let found = range(client, request).await?.kvs.into_iter().next();
    let found = found.ok_or_else(|| Failure::missing(&get.key))?;
    if output == Output::Json {
        return Ok(output.print(&json_entry(&found), String::new)?);
    }
    // Print exactly the value, so that it can go into a file. Only on a terminal, end the line.
    let mut out = stdout().lock();
    out.write_all(&found.value)?;
    if out.is_terminal() && !found.value.ends_with(b"\n") {
        writeln!(out)?;
    }
    Ok(out.flush()?)
}

pub(crate) async fn put(client: &Client, output: Output, put: Put) -> Result<(), Failure> {
    let value = put.source.read()?.into();
    let mut lease = put.lease.unwrap_or_default();
    if let Some(ttl) = put.ttl {
        let grant = LeaseGrantRequest { ttl, id: 0 };
        lease =
            client.call(Repeat::Yes, grant, LeaseClient::new, LeaseClient::lease_grant).await?.id;
    }
    let request = PutRequest { key: put.key.clone().into(), value, lease, ..PutRequest::default() };
    write(client, output, &put.key, Op::RequestPut(request), None).await
}

pub(crate) async fn cas(
    client: &Client, output: Output, cas: CompareAndSwap,
) -> Result<(), Failure> {
    let value = cas.source.read()?.into();
    let request = PutRequest { key: cas.key.clone().into(), value, ..PutRequest::default() };
    let expected = cas.condition.revision.unwrap_or(0);
    write(client, output, &cas.key, Op::RequestPut(request), Some(expected)).await
}

pub(crate) async fn delete(client: &Client, output: Output, delete: Delete) -> Result<(), Failure> {
    let request =
        DeleteRangeRequest { key: delete.key.clone().into(), ..DeleteRangeRequest::default() };
    write(client, output, &delete.key, Op::RequestDeleteRange(request), delete.revision).await
}

/// Changes a key, if it has the expected revision. 0 means that it does not exist.
async fn write(
    client: &Client, output: Output, key: &str, operation: Op, expected: Option<i64>,
) -> Result<(), Failure> {
    let mut txn = TxnRequest::default();
    if let Some(revision) = expected {
        let mut compare = Compare { key: key.to_string().into(), ..Compare::default() };
        compare.set_result(CompareResult::Equal);
        compare.set_target(CompareTarget::Mod);
        compare.target_union = Some(TargetUnion::ModRevision(revision));
        txn.compare.push(compare);
    }
    txn.success.push(RequestOp { request: Some(operation) });
    let read = RangeRequest { key: key.to_string().into(), ..RangeRequest::default() };
    txn.failure.push(RequestOp { request: Some(Op::RequestRange(read)) });
    let response = client.call(Repeat::No, txn, KvClient::new, KvClient::txn).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    let response = response.responses.into_iter().next().and_then(|response| response.response);
    let message = match response {
        Some(OpResponse::ResponseRange(range)) => {
            let found = match range.kvs.first() {
                Some(kv) => format!("has revision {}", kv.mod_revision),
                None => "does not exist".to_string(),
            };
            let message = format!(
                "nothing was done: the key {key:?} {found}; read it again before you decide what \
                 to write"
            );
            return Err(Failure::new(Kind::Negative, "condition_failed", message));
        }
        Some(OpResponse::ResponseDeleteRange(delete)) if delete.deleted == 0 => {
            return Err(Failure::missing(key));
        }
        Some(OpResponse::ResponseDeleteRange(_)) => {
            format!("{key} was deleted at revision {revision}")
        }
        _ => format!("{key} is now at revision {revision}"),
    };
    Ok(output.print(&json!({ "revision": revision }), || message)?)
}

pub(crate) async fn list(client: &Client, output: Output, list: List) -> Result<(), Failure> {
    const PAGE: i64 = 1000;
    let (key, range_end) = prefix_range(&list.prefix);
    let mut request = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        serializable: list.consistency == Consistency::Stale,
        keys_only: list.keys_only,
        count_only: list.count_only,
        ..RangeRequest::default()
    };
    if list.count_only {
        let count = range(client, request).await?.count;
        return Ok(output.print(&json!({ "count": count }), || count.to_string())?);
    }
    let mut left = list.limit.unwrap_or(usize::MAX);
    let mut rows = Vec::new();
    while left > 0 {
        request.limit = PAGE.min(i64::try_from(left).unwrap_or(i64::MAX));
        let page = range(client, request.clone()).await?;
        left = left.saturating_sub(page.kvs.len());
        // All pages show the revision of the first. Their headers name the latest one instead.
        if request.revision == 0 {
            request.revision = page.header.map_or(0, |header| header.revision);
        }
        if let Some(last) = page.kvs.last() {
            request.key = [&last.key[..], &[0]].concat().into();
        }
        for entry in page.kvs {
            match output {
                Output::Json => output.print(&json_entry(&entry), String::new)?,
                Output::Text => rows.push(row(&entry, list.keys_only)),
            }
        }
        if !page.more {
            break;
        }
    }
    if output == Output::Text {
        let headings = ["key", ">revision", "value"];
        let columns = if list.keys_only { 2 } else { 3 };
        writeln!(stdout(), "{}", table(&headings[..columns], &rows))?;
    }
    Ok(())
}

fn row(entry: &KeyValue, keys_only: bool) -> Vec<String> {
    let mut row = vec![preview(&entry.key), entry.mod_revision.to_string()];
    if !keys_only {
        row.push(preview(&entry.value));
    }
    row
}
