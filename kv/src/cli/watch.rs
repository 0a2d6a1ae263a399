//! `kv watch`: changes as they happen, from one node or, if that one is gone, from the next.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::keys::prefix_range;
use crate::cli::output::{Output, json_entry, preview};
use clap::Args;
use futures_util::{StreamExt, stream};
use kv::proto::etcdserverpb::event::EventType;
use kv::proto::etcdserverpb::watch_client::WatchClient;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::etcdserverpb::{Event, WatchCreateRequest, WatchRequest, WatchResponse};
use std::io::{Write, stdout};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

#[derive(Args)]
pub(crate) struct Watch {
    /// Only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Begin with the changes of this revision; without it, with the next one
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    from: i64,
    /// End after this many changes
    #[arg(long)]
    count: Option<usize>,
}

pub(super) async fn open(
    client: &Client, create: WatchCreateRequest,
) -> Result<Streaming<WatchResponse>, Failure> {
    let watch = async |client: &mut WatchClient<Channel>, request: Request<WatchCreateRequest>| {
        let (mut metadata, extensions, create) = request.into_parts();
        // A node that has lost the others ends the watch.
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        let request_union = Some(RequestUnion::CreateRequest(create));
        let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
        client.watch(Request::from_parts(metadata, extensions, requests)).await
    };
    let service = |node| WatchClient::new(node).max_decoding_message_size(usize::MAX);
    client.call(Repeat::Yes, create, service, watch).await
}

pub(crate) async fn watch(client: &Client, output: Output, watch: Watch) -> Result<(), Failure> {
    let (key, range_end) = prefix_range(&watch.prefix);
    let mut create = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: watch.from,
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    let mut left = watch.count.unwrap_or(usize::MAX);
    while left > 0 {
        let mut responses = match open(client, create.clone()).await {
            Ok(responses) => responses,
            // Without a node there is nothing to print, but one may come back.
            Err(failure) if failure.kind == Kind::Unavailable => continue,
            Err(failure) => return Err(failure),
        };
        // Another node continues where this one has ended.
        while let Ok(Some(response)) = responses.message().await {
            if response.canceled {
                let oldest = response.compact_revision;
                let message = match response.cancel_reason.as_str() {
                    "" => format!(
                        "changes before revision {oldest} are not known any more; read the keys, \
                         and watch from then on"
                    ),
                    reason => reason.to_string(),
                };
                return Err(Failure::new(Kind::Negative, "canceled", message));
            }
            for event in response.events.iter().take(left) {
                print(output, event)?;
            }
            left = left.saturating_sub(response.events.len());
            if left == 0 {
                return Ok(());
            }
            let is_news = !response.created || create.start_revision == 0;
            if is_news && let Some(header) = response.header {
                let events = response.events.iter().filter_map(|event| event.kv.as_ref());
                let latest = events.map(|kv| kv.mod_revision).max();
                create.start_revision = latest.unwrap_or(header.revision) + 1;
            }
        }
        client.move_on().await;
    }
    Ok(())
}

fn print(output: Output, event: &Event) -> Result<(), Failure> {
    let Some(kv) = &event.kv else { return Ok(()) };
    let is_deletion = event.r#type() == EventType::Delete;
    if output == Output::Json {
        let mut line = json_entry(kv);
        if is_deletion {
            line = serde_json::json!({
                "key": line["key"], "revision": line["revision"], "deleted": true
            });
        }
        return Ok(output.print(&line, String::new)?);
    }
    let revision = kv.mod_revision;
    let key = preview(&kv.key);
    match is_deletion {
        true => writeln!(stdout(), "{revision} del {key}")?,
        false => writeln!(stdout(), "{revision} put {key} {}", preview(&kv.value))?,
    }
    Ok(())
}
