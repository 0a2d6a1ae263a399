//! Proposes the writes that arrive together as one call.

use crate::budget::Charge;
use crate::config::Config;
use crate::database::batches::{Batches, MAX_EXPECTED, MAX_WAIT, MIN_EXPECTED};
use crate::database::replica::Replica;
use crate::database::{Failure, Reply, retention};
use crate::metrics::Metrics;
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Call, Command};
use crate::store::{DurableStore, Retention};
use bytes::Bytes;
use little_raft_cluster::{Handle, Pending};
use metrics::{Counter, Histogram, counter, histogram};
use prost::Message;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};

/// We close a batch at this many bytes of commands and results.
const MAX_BATCH: usize = 1 << 20;
/// How many bytes of commands one queue may hand to the library at a time. The library sends its
/// calls in order, so this is the most of one queue that a write from another has to wait behind.
const MAX_IN_FLIGHT: usize = 4 << 20;
/// etcd calls a write slow if it takes longer than this.
const SLOW: Duration = Duration::from_millis(100);

/// A command that is waiting for its outcome.
pub(super) struct Write {
    command: Bytes,
    response_limit: usize,
    queued_at: Instant,
    outcome: Reply<CommandResult>,
    /// Held until the call completes, because the command takes memory even if its client is gone.
    _charge: Option<Charge>,
}

impl Write {
    pub(super) fn new(
        command: &Command, charge: Option<Charge>, outcome: Reply<CommandResult>,
    ) -> Write {
        Write {
            command: command.encode_to_vec().into(),
            response_limit: command.response_limit as usize,
            queued_at: Instant::now(),
            outcome,
            _charge: charge,
        }
    }
}

/// `Handle::submit` or `Handle::submit_essential`.
type Submit = fn(&Handle<DurableStore>, Call) -> Pending<Vec<CommandResult>>;

struct Writer {
    replica: Arc<Replica>,
    submit: Submit,
    retention: Retention,
    request_timeout: Duration,
    durations: Histogram,
    slow_calls: Counter,
}

/// Starts a task that proposes writes, and returns the queue that feeds it.
pub(super) fn start_writer(
    replica: &Arc<Replica>, submit: Submit, config: &Config, metrics: &Metrics,
) -> mpsc::UnboundedSender<Write> {
    let writer = metrics.scope(|| Writer {
        replica: replica.clone(),
        submit,
        retention: retention(config),
        request_timeout: config.request_timeout,
        durations: histogram!("etcd_disk_backend_commit_duration_seconds"),
        slow_calls: counter!("etcd_server_slow_apply_total"),
    });
    let (queue, new) = mpsc::unbounded_channel();
    tokio::spawn(Arc::new(writer).run(Batches::new(new)));
    queue
}

impl Writer {
    async fn run(self: Arc<Self>, mut writes: Batches<Write>) {
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        while writes.gather().await {
            let mut size = 0;
            let mut batch = Vec::new();
            while size < MAX_BATCH
                && let Some(next) = writes.gathered.pop_front()
            {
                size += next.command.len() + next.response_limit;
                batch.push(next);
            }
            let bytes: usize = batch.iter().map(|write| write.command.len()).sum();
            let permit = in_flight.clone().acquire_many_owned(bytes.min(MAX_IN_FLIGHT) as u32);
            let Ok(permit) = permit.await else { return };
            let began = Instant::now();
            let has_expired = |write: &mut Write| began - write.queued_at > self.request_timeout;
            fail(batch.extract_if(.., has_expired), &Failure::Overloaded);
            let requests = batch.len();
            if requests == 0 {
                continue;
            }
            let call = self.clone().submit(batch);
            let completing = tokio::spawn(async move {
                call.await;
                drop(permit);
            });
            // Two waits help the next batch to fill. Here we wait for this call to finish, while
            // new writes pile up. Then `gather` waits for this call's clients to send their next
            // writes. We skip the first wait after a small call, because a few clients are served
            // faster if their calls overlap, and after a full one, because batches are large enough
            // already.
            if (MIN_EXPECTED..MAX_EXPECTED).contains(&requests) && size < MAX_BATCH {
                let _ = timeout(MAX_WAIT, completing).await;
            }
            writes.count_call(began, requests);
        }
    }

    /// Submits a batch at once. The future hands each of its writes its outcome.
    fn submit(self: Arc<Self>, mut batch: Vec<Write>) -> impl Future<Output = ()> {
        let began = Instant::now();
        let commands = batch.iter_mut().map(|write| take(&mut write.command)).collect();
        let call = Call::batch(commands, self.retention);
        let submit = self.submit;
        let pending = self.replica.call(move |handle| submit(handle, call));
        async move {
            let outcomes = match pending.await {
                Ok(outcomes) => outcomes,
                Err(error) => return fail(batch, &error.into()),
            };
            let took = began.elapsed();
            self.durations.record(took);
            self.slow_calls.increment(u64::from(took > SLOW));
            for (write, outcome) in batch.into_iter().zip(outcomes) {
                let _ = write.outcome.send(Ok(outcome));
            }
        }
    }
}

fn fail(writes: impl IntoIterator<Item = Write>, failure: &Failure) {
    for write in writes {
        let _ = write.outcome.send(Err(failure.clone()));
    }
}
