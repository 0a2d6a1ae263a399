//! Decides how long requests wait for each other, so that they can share one call to the library.
//!
//! A call costs about the same whether it carries one request or many, so under load we want large
//! batches. Simply taking whatever has arrived gives small ones: the first client to send its next
//! request gets a call to itself, and the others arrive just too late.
//!
//! But a client that has just had its response often sends another request right away. So after a
//! call with many requests, we wait briefly for about as many to come back. With only a few
//! clients, or after a pause, nothing waits.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout_at};

/// We only wait if we expect at least this many requests. With fewer, the delay is not worth the
/// calls that it saves. The exact threshold is a judgement call.
pub(crate) const MIN_EXPECTED: usize = 8;
/// We stop waiting at this many requests, because by then the cost of the call is spread thin.
pub(crate) const MAX_EXPECTED: usize = 200;
/// We wait for twice as long as the last call took, but never longer than this. It bounds the
/// latency that batching adds when the clients do not come back.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(10);

/// Gathers the requests for one call after another.
pub(crate) struct Batches<R> {
    new: UnboundedReceiver<R>,
    /// The requests for the next call. Any that the caller leaves here go into the call after it.
    pub(crate) gathered: VecDeque<R>,
    /// How many requests we expect: those in the last call, plus those that arrived during it.
    expected: usize,
    /// When we stop waiting for them.
    deadline: Instant,
}

impl<R> Batches<R> {
    pub(crate) fn new(new: UnboundedReceiver<R>) -> Batches<R> {
        Batches { new, gathered: VecDeque::new(), expected: 0, deadline: Instant::now() }
    }

    /// Waits until it is time for the next call. Returns false if there will be no more requests.
    pub(crate) async fn gather(&mut self) -> bool {
        if self.gathered.is_empty() {
            let Some(first) = self.new.recv().await else { return false };
            self.gathered.push_back(first);
        }
        while self.expected >= MIN_EXPECTED
            && self.gathered.len() < self.expected.min(MAX_EXPECTED)
            && let Ok(Some(next)) = timeout_at(self.deadline, self.new.recv()).await
        {
            self.gathered.push_back(next);
        }
        while let Ok(next) = self.new.try_recv() {
            self.gathered.push_back(next);
        }
        true
    }

    /// Records a call that started at `began` and carried this many `requests`.
    pub(crate) fn count_call(&mut self, began: Instant, requests: usize) {
        self.expected = requests + self.new.len();
        self.deadline = Instant::now() + MAX_WAIT.min(2 * began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc::unbounded_channel;
    use tokio::time::sleep;

    /// Simulates a call with this many `requests` that `took` some time, after which new requests
    /// arrive with the given `pauses`. Returns the size of the next call, and when it starts. All
    /// times are in milliseconds on a simulated clock.
    async fn next_call(requests: usize, took: u64, pauses: &'static [u64]) -> (usize, u128) {
        let (sender, new) = unbounded_channel();
        let mut batches = Batches::new(new);
        let began = Instant::now();
        sleep(Duration::from_millis(took)).await;
        batches.count_call(began, requests);
        let ended = Instant::now();
        let clients = sender.clone();
        tokio::spawn(async move {
            for pause in pauses {
                sleep(Duration::from_millis(*pause)).await;
                let _ = clients.send(());
            }
        });
        assert!(batches.gather().await);
        (batches.gathered.len(), ended.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn few_clients_never_wait() {
        assert_eq!(next_call(MIN_EXPECTED - 1, 5, &[1; 20]).await, (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn many_clients_wait_until_all_are_back() {
        assert_eq!(next_call(8, 5, &[1; 20]).await, (8, 8));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_do_not_come_back_cost_little_time() {
        assert_eq!(next_call(100, 2, &[1, 1]).await, (2, 4));
        assert_eq!(next_call(100, 1000, &[1, 1]).await, (2, MAX_WAIT.as_millis()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_after_a_pause_does_not_wait() {
        assert_eq!(next_call(100, 5, &[50, 1]).await, (1, 50));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_a_call_count_too() {
        let (sender, new) = unbounded_channel();
        let mut batches = Batches::new(new);
        sender.send(()).unwrap();
        batches.count_call(Instant::now(), 7);
        assert_eq!(batches.expected, 8);
    }
}
