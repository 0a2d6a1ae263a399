//! `kv get`, `kv put` and `kv del`. They are enough to try out a cluster; `etcdctl` does the rest.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::Failure;
use crate::cli::output::{Output, json_entry};
use kv::config::MAX_TRANSACTION;
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use serde_json::json;
use std::io::{IsTerminal, Read, Write, stdin, stdout};

pub(crate) async fn get(client: &Client, output: Output, key: String) -> Result<(), Failure> {
    let request = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
    let response = client.call(Repeat::Yes, request, KvClient::new, KvClient::range).await?;
    let found = response.kvs.first().ok_or_else(|| Failure::missing(&key))?;
    if output == Output::Json {
        return Ok(output.print(&json_entry(found), String::new)?);
    }
    // Print the exact bytes, so that the output can be redirected to a file. We only add a newline
    // on a terminal.
    let mut out = stdout().lock();
    out.write_all(&found.value)?;
    if out.is_terminal() && !found.value.ends_with(b"\n") {
        writeln!(out)?;
    }
    Ok(out.flush()?)
}

pub(crate) async fn put(
    client: &Client, output: Output, key: String, value: String,
) -> Result<(), Failure> {
    let mut value = value.into_bytes();
    if value == b"-" {
        value.clear();
        stdin().lock().take(MAX_TRANSACTION as u64 + 1).read_to_end(&mut value)?;
    }
    if value.len() > MAX_TRANSACTION {
        return Err(Failure::usage(format!("the value is larger than {MAX_TRANSACTION} bytes")));
    }
    let put = PutRequest { key: key.clone().into(), value: value.into(), ..PutRequest::default() };
    let response = client.call(Repeat::No, put, KvClient::new, KvClient::put).await?;
    let revision = response.header.unwrap_or_default().revision;
    let text = || format!("{key} is now at revision {revision}");
    Ok(output.print(&json!({ "revision": revision }), text)?)
}

pub(crate) async fn delete(client: &Client, output: Output, key: String) -> Result<(), Failure> {
    let request = DeleteRangeRequest { key: key.clone().into(), ..DeleteRangeRequest::default() };
    let response = client.call(Repeat::No, request, KvClient::new, KvClient::delete_range).await?;
    if response.deleted == 0 {
        return Err(Failure::missing(&key));
    }
    let revision = response.header.unwrap_or_default().revision;
    let text = || format!("{key} was deleted at revision {revision}");
    Ok(output.print(&json!({ "revision": revision }), text)?)
}
