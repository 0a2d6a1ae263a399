//! Requests that are batched. A call is work for all nodes, however few requests it has.
//!
//! A client that has got its response often sends the next request at once. So after a call with
//! many requests, the next one waits a little for as many. With few clients, or after a pause,
//! nothing waits.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout_at};

/// It is worth waiting for this many requests, but not for fewer.
pub(crate) const MANY: usize = 8;
/// So many requests leave at once, even if more keep arriving.
pub(crate) const ENOUGH: usize = 200;
/// Requests wait for others twice as long as the latest call took, but no longer than this.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(10);

/// Gathers requests for one call after the other.
pub(crate) struct Batches<R> {
    new: UnboundedReceiver<R>,
    /// The requests for the next call. What it does not take stays for the one after it.
    pub(crate) gathered: VecDeque<R>,
    /// The requests of the latest call, and those that arrived during it.
    expected: usize,
    /// Until when to wait for them.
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
        while self.expected >= MANY
            && self.gathered.len() < self.expected.min(ENOUGH)
            && let Ok(Some(next)) = timeout_at(self.deadline, self.new.recv()).await
        {
            self.gathered.push_back(next);
        }
        while let Ok(next) = self.new.try_recv() {
            self.gathered.push_back(next);
        }
        true
    }

    /// Takes note of a call that began at this time, and had so many requests.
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

    /// After a call with so many requests that took so long, others arrive after these pauses.
    /// Returns how many the next call gets, and when. All times are milliseconds on a simulated
    /// clock.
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
        assert_eq!(next_call(MANY - 1, 5, &[1; 20]).await, (1, 1));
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
