//! `kv lock` and `kv elect`: one program at a time holds a key, while it runs.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::serve::stop_signal;
use clap::Args;
use futures_util::stream;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::{LeaseGrantRequest, LeaseId};
use kv::proto::v3electionpb::CampaignRequest;
use kv::proto::v3electionpb::election_client::ElectionClient;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use std::io::{IsTerminal, stdin};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};
use tonic::transport::Channel;
use tonic::{Request, Response};

#[derive(Args)]
pub(crate) struct Lock {
    /// The name of the lock, the same as for `etcdctl lock`
    name: String,
    #[command(flatten)]
    options: HoldOptions,
}

#[derive(Args)]
pub(crate) struct Elect {
    /// The name of the election, the same as for `etcdctl elect`
    name: String,
    /// What others read there while this program leads
    value: String,
    #[command(flatten)]
    options: HoldOptions,
}

#[derive(Args)]
struct HoldOptions {
    /// The key becomes free if this client does not reach the cluster for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(3..=86_400))]
    ttl: u64,
    /// Run this while the key is held; without it, hold the key until Ctrl-C
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// A key that is held.
struct Held {
    key: String,
    ttl: Duration,
    /// The revision at which it was created. It is greater each time, so that others can recognize an old holder.
    revision: i64,
}

pub(crate) async fn lock(client: &Client, lock: Lock) -> Result<ExitCode, Failure> {
    hold(client, lock.name, String::new(), lock.options).await
}

pub(crate) async fn elect(client: &Client, elect: Elect) -> Result<ExitCode, Failure> {
    hold(client, elect.name, elect.value, elect.options).await
}

/// A lock is an election without a value.
async fn hold(
    client: &Client, name: String, value: String, options: HoldOptions,
) -> Result<ExitCode, Failure> {
    let stop = stop_signal()?;
    tokio::pin!(stop);
    let grant = LeaseGrantRequest { ttl: options.ttl as i64, id: 0 };
    let granted_at = Instant::now();
    let lease =
        client.call(Repeat::Yes, grant, LeaseClient::new, LeaseClient::lease_grant).await?.id;
    let ttl = Duration::from_secs(options.ttl);
    let lost = renew_until_lost(client, lease, ttl, granted_at);
    tokio::pin!(lost);
    let taken = tokio::select! {
        taken = take(client, name, value, lease) => taken,
        lost = &mut lost => Err(lost),
        () = &mut stop => Err(Failure::new(Kind::Unavailable, "stopped", "stopped while waiting")),
    };
    let result = match taken {
        Ok((key, revision)) => Held { key, ttl, revision }.run(&options.command, lost, stop).await,
        Err(failure) => Err(failure),
    };
    let _ = client
        .call(Repeat::Yes, LeaseId { id: lease }, LeaseClient::new, LeaseClient::lease_revoke)
        .await;
    result
}

/// Waits for the key. Returns it, and the revision at which it was created.
async fn take(
    client: &Client, name: String, value: String, lease: i64,
) -> Result<(String, i64), Failure> {
    let campaign = CampaignRequest { name: name.into(), lease, value: value.into() };
    loop {
        // The key belongs to the lease, so a second attempt continues the first one. It may take any time.
        let mut client = client.clone();
        client.timeout = LONGEST_WAIT;
        let campaign = campaign.clone();
        let taken =
            client.call(Repeat::Yes, campaign, ElectionClient::new, ElectionClient::campaign).await;
        match taken {
            Ok(answer) => {
                let leader = answer.leader.unwrap_or_default();
                return Ok((String::from_utf8_lossy(&leader.key).into_owned(), leader.rev));
            }
            Err(failure) if matches!(failure.kind, Kind::Unavailable | Kind::OutcomeUnknown) => {
                log::debug!("{failure}");
            }
            Err(failure) => return Err(failure),
        }
    }
}

impl Held {
    /// Runs a command while the key is held.
    async fn run(
        &self, command: &[String], lost: impl Future<Output = Failure>,
        stop: impl Future<Output = ()>,
    ) -> Result<ExitCode, Failure> {
        let Some((program, arguments)) = command.split_first() else {
            println!("{} is held since revision {}; Ctrl-C releases it", self.key, self.revision);
            return tokio::select! {
                lost = lost => Err(lost),
                () = stop => Ok(ExitCode::SUCCESS),
            };
        };
        let mut command = Command::new(program);
        // A program in a group of its own can be stopped with everything that it has started. But it could not
        // read from the terminal.
        let has_group = !stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        let mut child = command
            .args(arguments)
            .env("KV_KEY", &self.key)
            .env("KV_REVISION", self.revision.to_string())
            .spawn()
            .map_err(|error| Failure::usage(format!("{program} cannot be started: {error}")))?;
        let failure = tokio::select! {
            status = child.wait() => {
                let code = status?.code().and_then(|code| u8::try_from(code).ok());
                return Ok(ExitCode::from(code.unwrap_or(5)));
            }
            lost = lost => lost,
            () = stop => Failure::new(Kind::Other, "stopped", format!("{program} was stopped")),
        };
        // The program has to end before another client can take the key.
        end(&mut child, has_group, self.ttl / 4).await?;
        Err(failure)
    }
}

/// How long to wait before something is tried or looked at again.
const RETRY: Duration = Duration::from_millis(100);
/// After this time, a client that waits for a lock asks again.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// Renews a lease again and again. Returns when it is lost.
async fn renew_until_lost(
    client: &Client, lease: i64, ttl: Duration, mut renewed_at: Instant,
) -> Failure {
    let mut client = client.clone();
    let mut pause = ttl / 4;
    loop {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        // The last quarter is left for the program to end.
        let left = (ttl * 3 / 4).saturating_sub(renewed_at.elapsed());
        client.timeout = left;
        match tokio::time::timeout(left, renew(&client, lease)).await {
            Err(_) => return lost("no node could be reached in time"),
            Ok(Ok(true)) => {
                renewed_at = started;
                pause = ttl / 4;
            }
            Ok(Ok(false)) => return lost("the lease has ended"),
            Ok(Err(failure))
                if matches!(failure.kind, Kind::Unavailable | Kind::OutcomeUnknown) =>
            {
                log::debug!("{failure}");
                pause = RETRY;
            }
            Ok(Err(failure)) => return lost(&failure.to_string()),
        }
    }
}

/// Renews a lease once. Returns false if there is no such lease.
async fn renew(client: &Client, lease: i64) -> Result<bool, Failure> {
    let lease = LeaseId { id: lease };
    let renew = async |client: &mut LeaseClient<Channel>, request: Request<LeaseId>| {
        let request = request.map(|lease| stream::iter([lease]));
        let mut answers = client.lease_keep_alive(request).await?;
        let answer = answers.get_mut().message().await?;
        Ok(Response::new(answer.is_some_and(|answer| answer.ttl > 0)))
    };
    client.call(Repeat::Yes, lease, LeaseClient::new, renew).await
}

fn lost(reason: &str) -> Failure {
    Failure::new(Kind::Unavailable, "lock_lost", format!("the key is not held any more: {reason}"))
}

/// Sends SIGTERM to a process, or to its group, and kills what does not end in time.
async fn end(child: &mut Child, has_group: bool, patience: Duration) -> Result<(), Failure> {
    let id = child.id().and_then(|id| Pid::from_raw(id as i32));
    let send = |signal| match id {
        Some(id) if has_group => drop(kill_process_group(id, signal)),
        Some(id) => drop(kill_process(id, signal)),
        None => {}
    };
    send(Signal::TERM);
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline {
        let has_ended = child.try_wait()?.is_some();
        // What a shell has started may run longer than the shell.
        let others_run = has_group && id.is_some_and(|id| test_kill_process_group(id).is_ok());
        if has_ended && !others_run {
            return Ok(());
        }
        tokio::time::sleep(RETRY).await;
    }
    send(Signal::KILL);
    child.wait().await?;
    Ok(())
}
