//! The commands for operators: `kv status`, `kv members`, `kv transfer` and `kv backup`.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::output::{Output, spinner, table};
use aws_lc_rs::digest::{Context, SHA256};
use clap::{Args, Subcommand};
use futures_util::future::join_all;
use kv::api::NO_LEADER;
use kv::proto::etcdserverpb::cluster_client::ClusterClient;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::proto::etcdserverpb::{
    Empty, Member, MemberAddRequest, MemberChange, MemberListRequest, MoveLeaderRequest,
    StatusResponse,
};
use kv::proto::kv::BackupRequest;
use kv::proto::kv::operator_client::OperatorClient;
use little_raft_admin::escape;
use little_raft_cluster::backup::BackupTarget;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

/// How long we wait for a node's status. We ask the nodes in turn, so a dead one must not hold us
/// up for long.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often `members add` and `backup` print their progress. This is a matter of taste.
const REPORT_PERIOD: Duration = Duration::from_secs(2);

async fn list(client: &Client) -> Result<Vec<Member>, Failure> {
    let request = MemberListRequest::default();
    let listing = client.call(Repeat::Yes, request, ClusterClient::new, ClusterClient::member_list);
    Ok(listing.await?.members)
}

async fn quick_status(client: &Client) -> Result<StatusResponse, Failure> {
    let mut client = client.clone();
    client.timeout = client.timeout.min(STATUS_TIMEOUT);
    client.call(Repeat::Yes, Empty {}, OperatorClient::new, OperatorClient::status).await
}

/// Asks each member for its status, which is `None` if it does not answer.
async fn ask(client: &Client) -> Result<Vec<(Member, Option<StatusResponse>)>, Failure> {
    let mut responses = Vec::new();
    let mut denial = None;
    for member in list(client).await? {
        let mut status = None;
        if let Ok(client) = client.only(&member.client_ur_ls) {
            match quick_status(&client).await {
                Ok(response) => status = Some(response),
                Err(failure) if failure.kind == Kind::Usage => denial = Some(failure),
                Err(_) => {}
            }
        }
        responses.push((member, status));
    }
    // A node without authentication refuses clients at its advertised address, and only answers on
    // loopback. So we also try the endpoints that the user has given us.
    if denial.is_some() {
        for node in client.each() {
            let Ok(response) = quick_status(&node).await else { continue };
            let id = response.header.map(|header| header.member_id);
            if let Some((_, status)) = responses.iter_mut().find(|(it, _)| Some(it.id) == id) {
                *status = Some(response);
            }
        }
    }
    // A missing permission must not look like an outage.
    match denial {
        Some(failure) if responses.iter().all(|(_, status)| status.is_none()) => Err(failure),
        _ => Ok(responses),
    }
}

/// Asks the first node that answers why it cannot serve. We fall back on this when we cannot get
/// the member list, as with nodes that are still empty.
async fn first_notice(client: &Client) -> Option<String> {
    quick_status(client).await.ok()?.errors.into_iter().find(|error| error != NO_LEADER)
}

pub(crate) async fn keep(client: &Client, output: Output) -> Result<(), Failure> {
    client.call(Repeat::Yes, Empty {}, OperatorClient::new, OperatorClient::keep_cluster).await?;
    Ok(output.print(&json!({}), || "the cluster goes on".into())?)
}

pub(crate) async fn replace_data(client: &Client, output: Output) -> Result<(), Failure> {
    client.call(Repeat::Yes, Empty {}, OperatorClient::new, OperatorClient::replace_data).await?;
    Ok(output
        .print(&json!({}), || "the node is fetching the leader's data; see `kv status`".into())?)
}

/// Fails if the endpoints belong to different clusters. Each would look healthy by itself.
async fn check_same_cluster(client: &Client) -> Result<(), Failure> {
    let answers = client.each().map(async |node| {
        Some((quick_status(&node).await.ok()?.header?.cluster_id, node.addresses()))
    });
    let mut clusters = BTreeMap::<u64, Vec<String>>::new();
    for (cluster, addresses) in join_all(answers).await.into_iter().flatten() {
        clusters.entry(cluster).or_default().extend(addresses);
    }
    // A node that is still empty belongs to no cluster.
    clusters.remove(&0);
    if clusters.len() < 2 {
        return Ok(());
    }
    let parts =
        clusters.iter().map(|(id, addresses)| format!("{id:x} at {}", addresses.join(", ")));
    let message = format!(
        "the endpoints belong to different clusters ({}), which share no data; check the \
         addresses, or choose one cluster and add the other nodes to it with empty directories",
        Vec::from_iter(parts).join("; ")
    );
    Err(Failure::usage(message))
}

pub(crate) async fn status(client: &Client, output: Output) -> Result<(), Failure> {
    let (same_cluster, nodes) = tokio::join!(check_same_cluster(client), ask(client));
    same_cluster?;
    let nodes = match nodes {
        Ok(nodes) => nodes,
        Err(failure) if failure.kind == Kind::Unavailable => {
            let explained = |notice| Failure::new(Kind::Unavailable, "unavailable", notice);
            return Err(first_notice(client).await.map_or(failure, explained));
        }
        Err(failure) => return Err(failure),
    };
    let statuses = nodes.iter().filter_map(|(_, status)| status.as_ref());
    let committed = statuses.map(|status| status.raft_index).max().unwrap_or_default();
    let mut rows = Vec::new();
    let mut report = Vec::new();
    let mut notices = String::new();
    let mut has_leader = false;
    for (member, status) in &nodes {
        let mut row = vec![member.name.clone(), member.id.to_string()];
        let mut role = "no answer";
        let mut numbers = [0; 4];
        let mut notice = None;
        if let Some(status) = status {
            has_leader |= status.leader != 0;
            role = match status.leader {
                leader if leader == member.id => "leader",
                0 => "candidate",
                _ if member.is_learner => "learner",
                _ => "follower",
            };
            notice = status.errors.iter().find(|error| *error != NO_LEADER);
            let applied = status.raft_applied_index;
            let revision = status.header.map_or(0, |header| header.revision) as u64;
            numbers = [status.raft_term, applied, committed.saturating_sub(applied), revision];
        }
        row.push(role.to_string());
        for number in numbers {
            row.push(if status.is_some() { number.to_string() } else { String::new() });
        }
        let [term, applied, behind, revision] = numbers;
        let notes = status.as_ref().map_or(&[][..], |status| &status.notes);
        report.push(json!({
            "name": member.name, "id": member.id, "role": role, "term": term, "applied": applied,
            "behind": behind, "revision": revision, "address": member.client_ur_ls.first(),
            "notice": notice, "notes": notes,
        }));
        for notice in notice.into_iter().chain(notes) {
            notices += &format!("\n{}: {}", escape(&member.name), escape(notice));
        }
        row.push(member.client_ur_ls.first().cloned().unwrap_or_default());
        rows.push(row);
    }
    let headings = ["node", "id", "role", "term", "applied", "behind", "revision", "address"];
    output.print(&json!({ "nodes": report }), || {
        table(&headings, &rows, &[1, 3, 4, 5, 6]) + &notices
    })?;
    if !has_leader {
        let message = "there is no leader; a majority of the nodes must be running and able to \
                       reach each other";
        return Err(Failure::new(Kind::Unavailable, "no_leader", message));
    }
    Ok(())
}

#[derive(Args)]
pub(crate) struct Transfer {
    /// The node that should lead; by default, the most up-to-date follower
    to: Option<String>,
}

pub(crate) async fn transfer(
    client: &Client, output: Output, transfer: Transfer,
) -> Result<(), Failure> {
    let next = match &transfer.to {
        Some(name) => find(list(client).await?, name)?,
        None => {
            let mut best = None;
            for (member, status) in ask(client).await? {
                if let Some(status) = status
                    && status.leader != member.id
                    && !member.is_learner
                    && best.as_ref().is_none_or(|(_, applied)| status.raft_applied_index > *applied)
                {
                    best = Some((member, status.raft_applied_index));
                }
            }
            let message = "there is no other voter that could take over";
            best.ok_or_else(|| Failure::new(Kind::Negative, "no_other_voter", message))?.0
        }
    };
    let transfer = MoveLeaderRequest { target_id: next.id };
    client
        .call(Repeat::No, transfer, MaintenanceClient::new, MaintenanceClient::move_leader)
        .await?;
    let text = || format!("{} is now the leader", escape(&next.name));
    Ok(output.print(&json!({ "leader": next.name }), text)?)
}

#[derive(Args)]
pub(crate) struct Members {
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Subcommand)]
enum Change {
    /// Add a node, or bring back one that lost its disk; it votes once it has caught up
    Add {
        #[command(flatten)]
        node: NewNode,
        /// Replicate to the node, but never let it vote
        #[arg(long)]
        learner: bool,
    },
    /// Turn a running voter into a learner; `add` gives it its vote back
    Demote {
        /// The node's name or ID
        name: String,
    },
    /// Remove a node permanently
    Remove {
        /// The node's name or ID
        name: String,
    },
    /// Add a new node, then remove an old one
    Replace {
        /// The name or ID of the node to remove
        old: String,
        #[command(flatten)]
        node: NewNode,
    },
}

#[derive(Args)]
struct NewNode {
    /// The name of the node to add
    name: String,
    /// The node's ID; not needed for an existing member, such as a learner to promote or a node
    /// that lost its disk
    #[arg(long, requires = "raft", value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// The address at which the other nodes reach it
    #[arg(long, value_name = "HOST:PORT", requires = "id")]
    raft: Option<String>,
}

/// Finds a member by its name or, if no member has that name, by its ID.
fn find(members: Vec<Member>, name: &str) -> Result<Member, Failure> {
    // A member that has not started yet has an empty name.
    let mut named = members.iter().filter(|member| member.name == name && !name.is_empty());
    let by_name = named.next();
    if named.next().is_some() {
        return Err(Failure::usage(format!(
            "several members are called {name}; use an ID from `kv members`"
        )));
    }
    let found = by_name.or_else(|| members.iter().find(|member| member.id.to_string() == name));
    found
        .cloned()
        .ok_or_else(|| Failure::usage(format!("{name} is not a member; see `kv members`")))
}

/// The result of adding a node.
struct Added {
    id: u64,
    /// The members afterwards, from the same response. If we asked for them separately and that
    /// request failed, we would report a failure for a change that has been made.
    members: Vec<Member>,
}

/// Adds a node and waits for it to catch up.
async fn add(client: &Client, node: &NewNode, is_learner: bool) -> Result<Added, Failure> {
    let (id, peer_ur_ls) = match (node.id, &node.raft) {
        (Some(id), Some(raft)) => (id, vec![raft.clone()]),
        _ => {
            let member = find(list(client).await?, &node.name)?;
            (member.id, member.peer_ur_ls)
        }
    };
    let request = MemberAddRequest { peer_ur_ls, is_learner, id };
    let patient = client.patient();
    let adding = patient.call(Repeat::No, request, ClusterClient::new, ClusterClient::member_add);
    tokio::select! {
        added = adding => added.map(|response| Added { id, members: response.members }),
        obstacle = report_progress(client, Some(id)) => Err(obstacle),
    }
}

/// Keeps printing the nodes' progress notes. Only returns if `new_member` is stuck on a problem
/// that the operator has to fix.
async fn report_progress(client: &Client, new_member: Option<u64>) -> Failure {
    loop {
        tokio::time::sleep(REPORT_PERIOD).await;
        for (member, status) in ask(client).await.unwrap_or_default() {
            let Some(StatusResponse { notes, transfer_error, leader, .. }) = status else {
                continue;
            };
            // `transfer_error` says why a node cannot export or store a snapshot. The new member
            // gets its snapshot from the leader, so an error at either of them blocks it.
            if let Some(id) = new_member
                && (member.id == id || member.id == leader)
                && !transfer_error.is_empty()
            {
                return Failure::other(format!(
                    "member {} {transfer_error}. Member {id} stays in the cluster, and will \
                     catch up by itself once that is fixed",
                    member.id
                ));
            }
            for note in notes {
                eprintln!("{}: {}", escape(&member.name), escape(&note));
            }
        }
    }
}

/// Removes a member, and returns the remaining ones.
async fn remove(client: &Client, id: u64) -> Result<Vec<Member>, Failure> {
    let change = MemberChange { id, peer_ur_ls: Vec::new() };
    let patient = client.patient();
    let removal =
        patient.call(Repeat::No, change, ClusterClient::new, ClusterClient::member_remove);
    Ok(removal.await?.members)
}

/// Adds `node`, removes the member with the ID `old`, and returns the resulting members.
async fn replace(client: &Client, old: u64, node: &NewNode) -> Result<Vec<Member>, Failure> {
    let added = add(client, node, false).await?;
    // If the new node has the same ID, it has already replaced the old one.
    if added.id == old {
        return Ok(added.members);
    }
    // We cannot pass on a failure of the removal as it is. Exit codes 1 to 3 tell a script that
    // nothing was done, but the cluster has one more voter by now.
    remove(client, old).await.map_err(|failure| {
        let name = &node.name;
        if failure.kind == Kind::OutcomeUnknown {
            let message = format!(
                "{name} was added, but member {old} may or may not have been removed. If `kv \
                 members` still lists it, run `kv members remove {old}`. The removal failed with: \
                 {failure}"
            );
            return Failure::new(Kind::OutcomeUnknown, "outcome_unknown", message);
        }
        Failure::other(format!(
            "{name} was added, but member {old} was not removed. To finish, run `kv members \
             remove {old}`. The removal failed with: {failure}"
        ))
    })
}

pub(crate) async fn members(
    client: &Client, output: Output, members: Members,
) -> Result<(), Failure> {
    // We always start with this quick request, which finds a node that is alive.
    let current = list(client).await?;
    let members = match members.change {
        None => current,
        Some(Change::Add { node, learner }) => add(client, &node, learner).await?.members,
        Some(Change::Demote { name }) => {
            add(client, &NewNode { name, id: None, raft: None }, true).await?.members
        }
        Some(Change::Remove { name }) => remove(client, find(current, &name)?.id).await?,
        Some(Change::Replace { old, node }) => {
            replace(client, find(current, &old)?.id, &node).await?
        }
    };
    let mut rows = Vec::new();
    let mut report = Vec::new();
    for Member { id, name, peer_ur_ls, client_ur_ls, is_learner } in members {
        let part = if is_learner { "learner" } else { "voter" };
        let raft = peer_ur_ls.concat();
        let address = client_ur_ls.concat();
        report.push(
            json!({ "name": name, "id": id, "part": part, "raft": raft, "address": address }),
        );
        rows.push(vec![name, id.to_string(), part.to_string(), raft, address]);
    }
    let headings = ["node", "id", "part", "raft", "address"];
    Ok(output.print(&json!({ "members": report }), || table(&headings, &rows, &[1]))?)
}

#[derive(Args)]
pub(crate) struct Backup {
    /// The file to write
    file: PathBuf,
    /// Replace the file even if it is the backup of another cluster
    #[arg(long)]
    overwrite: bool,
}

pub(crate) async fn backup(client: &Client, output: Output, backup: Backup) -> Result<(), Failure> {
    let failed = |error: std::io::Error| Failure::other(error.to_string());
    little_raft_admin::delete_scratch_on_signal().map_err(failed)?;
    let mut file =
        BackupTarget::create(&backup.file).map_err(failed)?.overwriting(backup.overwrite);
    // A node only answers once it has written the whole backup, so we have to be patient. A quick
    // request first finds a node that is alive.
    list(client).await?;
    let patient = client.patient();
    let request = BackupRequest { reads_version_2: true };
    let asking = patient.call(Repeat::Yes, request, OperatorClient::new, OperatorClient::backup);
    let mut pieces = tokio::select! {
        pieces = asking => pieces?,
        obstacle = report_progress(client, None) => return Err(obstacle),
    };
    let cut = |reason: &str| {
        let message = format!("the backup is truncated ({reason}); try again");
        Failure::new(Kind::Unavailable, "backup_cut", message)
    };
    let progress = spinner("{spinner} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left");
    let mut context = Context::new(&SHA256);
    let mut is_complete = false;
    while let Some(piece) = pieces.message().await.map_err(|status| cut(status.message()))? {
        // The last message is the checksum of all the others.
        is_complete = context.clone().finish().as_ref() == &piece.blob[..];
        if is_complete {
            break;
        }
        context.update(&piece.blob);
        file.write_all(&piece.blob).map_err(failed)?;
        progress.inc(piece.blob.len() as u64);
        progress.set_length(progress.position() + piece.remaining_bytes);
    }
    if !is_complete {
        return Err(cut("its checksum is missing"));
    }
    file.finish().map_err(failed)?;
    progress.finish_and_clear();
    let bytes = progress.position();
    let report = json!({ "file": backup.file, "bytes": bytes });
    Ok(output.print(&report, || format!("wrote {} ({bytes} bytes)", backup.file.display()))?)
}
