//! The memory budget, which bounds what requests and responses can occupy, whatever clients do.
//!
//! A thousand clients may each ask for a 40 MB list, and then never read it. So before we read a
//! large request or build a large response, we reserve its size from a [`Share`] of the budget,
//! waiting in line if necessary. The resulting [`Charge`] travels with the bytes, and gives the
//! memory back when they are dropped. `docs/operations.md` lists the shares and their sizes.
//!
//! A request always takes its shares in the same order (requests, responses, writes), so waiting
//! cannot deadlock.
//!
//! A slow client could still sit on its share. So each large message gets a deadline according to
//! its size, and while others are waiting, we close a connection that misses it. For a 40 MB list,
//! that deadline is most of a minute away, which is too long to wait for a client that has stopped
//! reading altogether. That is why we also check that the bytes of a response keep moving.
//!
//! Small messages never wait, which keeps health checks, lease renewals and most reads going under
//! overload. We count them per connection instead, and if they add up to too much, we close the
//! connection that has the most.
//!
//! Responses wait in two separate lines, so that a 20 KB value does not queue behind 40 MB lists. So
//! do writes, so that a flood of large puts does not hold up the small ones.

use crate::lock;
use crate::proto::kv::Command;
use bytes::Bytes;
use prost::Message;
use std::mem::take;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tonic::Status;

/// etcd's error for a request that it has refused under overload.
pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

/// Messages up to this size never wait for memory. It is meant to cover a typical single object,
/// and is also HTTP/2's default frame size.
pub(crate) const SMALL: usize = 16 << 10;
/// HTTP/2's flow control window for one request: how much a client may send before we read it.
pub(crate) const REQUEST_WINDOW: u32 = 256 << 10;
/// The flow control window for a whole connection, which has room for 16 such requests.
pub(crate) const CONNECTION_WINDOW: u32 = 4 << 20;
/// How many of a connection's requests may wait for memory. We do not read them in the meantime, so
/// each can fill its own window, which also uses up that much of the connection's window. If they
/// used all of it, a request on the same connection that already has its memory could never finish
/// arriving and give that memory back. So we keep two windows' worth free: one for such a request,
/// and one as a margin.
const MAX_UNREAD_REQUESTS: usize = (CONNECTION_WINDOW / REQUEST_WINDOW) as usize - 2;
/// A rough estimate of the memory that an open request takes, not counting its messages.
pub(crate) const REQUEST_OVERHEAD: usize = 2 << 10;
/// While others are waiting, a large message may take this long, plus the time that its bytes need
/// at `MIN_RATE`. The grace period absorbs a brief stall, such as a lost packet.
const TRANSFER_GRACE: Duration = Duration::from_secs(2);
/// The slowest transfer that we tolerate, in bytes per second. Any healthy link in a data centre is
/// far faster.
const MIN_RATE: f64 = 1_000_000.0;
/// While others are waiting, we give up on a response that has not moved for this many checks in a
/// row, which is two seconds. We count checks rather than time because they run on the threads
/// that send the responses, and if all of those are busy, it is not the client's fault.
const MAX_IDLE_CHECKS: usize = 4;
/// A huge response may wait this many times longer than anything else, which is a minute by
/// default. When many controllers list everything at once, each list takes seconds, and we want to
/// serve them all.
const HUGE_WAITS: u32 = 12;

/// The memory that a node may spend on its clients.
pub(crate) struct Budget {
    requests: Share,
    small_writes: Share,
    large_writes: Share,
    /// For responses up to half the size of this share. Larger ones go to `huge_responses`.
    responses: Share,
    huge_responses: Share,
    small_bytes: AtomicUsize,
    small_limit: usize,
    accounts: Mutex<Vec<Weak<Account>>>,
    /// How long a request waits for memory before it is refused.
    max_wait: Duration,
}

/// A part of the budget that requests wait for, first come, first served.
struct Share {
    free: Arc<Semaphore>,
    /// A larger message is only charged this much, which is half the share. That way even one that
    /// exceeds the whole share can be sent, and it leaves room for others.
    max_charge: u32,
    transfers: Mutex<Vec<Weak<Transfer>>>,
    /// Every waiting request holds a clone, so the reference count tells us whether anyone is
    /// waiting.
    waiters: Arc<()>,
}

/// A large message that a connection has to finish sending or receiving by a deadline.
struct Transfer {
    account: Arc<Account>,
    deadline: Instant,
    /// For a response, the number of checks since the connection last took a piece of it.
    idle_checks: Option<Arc<AtomicUsize>>,
}

/// Bytes reserved from a [`Share`]. Dropping the charge gives them back.
pub(crate) struct Charge {
    _permit: OwnedSemaphorePermit,
    bytes: usize,
    transfer: Option<Arc<Transfer>>,
}

/// One connection's use of the budget.
pub(crate) struct Account {
    budget: Arc<Budget>,
    small_bytes: AtomicUsize,
    unread_requests: Semaphore,
    is_evicted: watch::Sender<bool>,
}

/// Bytes counted against the share for small things. Dropping the charge gives them back.
pub(crate) struct SmallCharge {
    account: Arc<Account>,
    bytes: usize,
}

/// One request's use of the budget.
pub(crate) struct RequestMemory {
    overhead: SmallCharge,
    /// The charges that the next frame of the response will take with it.
    response: Mutex<Vec<Charge>>,
    /// See [`Transfer::idle_checks`].
    idle_checks: Arc<AtomicUsize>,
    /// See [`RequestMemory::wait_without_timeout`].
    is_patient: AtomicBool,
}

/// A frame of a response, which stays charged until the connection has written it.
struct ChargedFrame {
    data: Bytes,
    _large: Vec<Charge>,
    _small: Option<SmallCharge>,
}

/// How many bytes a write may take, along with its response.
fn size_of_write(command: &Command) -> usize {
    command.encoded_len() + command.response_limit as usize
}

/// Whether a write waits with the large ones, both for memory and for its turn. A small one has a
/// small request and a small response.
pub(crate) fn is_large_write(command: &Command) -> bool {
    size_of_write(command) > 2 * SMALL
}

pub(crate) fn too_many_requests() -> Status {
    Status::resource_exhausted(TOO_MANY_REQUESTS)
}

/// Adds `element` to `list`. When the list is full, we first drop its dead entries, which takes
/// amortized constant time.
fn register<T>(list: &Mutex<Vec<Weak<T>>>, element: &Arc<T>) {
    let mut list = lock(list);
    if list.len() == list.capacity() {
        list.retain(|element| element.strong_count() > 0);
        let length = list.len();
        list.reserve(length);
    }
    list.push(Arc::downgrade(element));
}

impl Budget {
    /// Divides `bytes` into shares: a quarter each for incoming data (requests and writes),
    /// responses and small things. The last quarter is [`Self::replication_share`]. The split is a
    /// judgement call.
    pub(crate) fn new(bytes: usize, max_wait: Duration) -> Arc<Budget> {
        Arc::new(Budget {
            requests: Share::new(bytes / 8),
            small_writes: Share::new(bytes / 16),
            large_writes: Share::new(bytes / 16),
            responses: Share::new(bytes / 16),
            huge_responses: Share::new(bytes / 16 * 3),
            small_bytes: AtomicUsize::new(0),
            small_limit: bytes / 4,
            accounts: Mutex::default(),
            max_wait,
        })
    }

    /// The part of a budget of `bytes` that goes to the node for replication.
    pub(crate) fn replication_share(bytes: usize) -> usize {
        bytes / 4
    }

    pub(crate) fn open_account(self: &Arc<Self>) -> Arc<Account> {
        let account = Arc::new(Account {
            budget: self.clone(),
            small_bytes: AtomicUsize::new(0),
            unread_requests: Semaphore::new(MAX_UNREAD_REQUESTS),
            is_evicted: watch::Sender::new(false),
        });
        register(&self.accounts, &account);
        account
    }

    /// Evicts the connections that keep others waiting. Call this twice a second.
    pub(crate) fn evict_slow_connections(&self) {
        self.requests.evict_overdue("it was sending a large request too slowly");
        for share in [&self.responses, &self.huge_responses] {
            share.evict_overdue("it was reading a large response too slowly");
        }
    }

    fn is_huge(&self, response_bytes: usize) -> bool {
        response_bytes > self.responses.max_charge as usize
    }

    fn share_for_response(&self, bytes: usize) -> &Share {
        if self.is_huge(bytes) { &self.huge_responses } else { &self.responses }
    }

    /// Evicts the connection with the most small charges. It stays the largest until it has
    /// actually closed, so calling this again in the meantime does not evict a second one.
    fn evict_largest(&self) {
        let accounts = lock(&self.accounts);
        let open = accounts.iter().filter_map(Weak::upgrade);
        let largest = open.max_by_key(|account| account.small_bytes.load(Ordering::Relaxed));
        if let Some(account) = largest {
            account.evict("it had the most open requests, watches and unread responses");
        }
    }
}

impl Share {
    fn new(bytes: usize) -> Share {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let free = Arc::new(Semaphore::new(bytes as usize));
        Share { free, max_charge: bytes / 2, transfers: Mutex::default(), waiters: Arc::default() }
    }

    fn permits(&self, bytes: usize) -> u32 {
        bytes.min(self.max_charge as usize) as u32
    }

    fn try_charge(&self, bytes: usize) -> Option<Charge> {
        let permit = self.free.clone().try_acquire_many_owned(self.permits(bytes)).ok()?;
        Some(Charge { _permit: permit, bytes, transfer: None })
    }

    async fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        let _waiting = self.waiters.clone();
        let permit = self.free.clone().acquire_many_owned(self.permits(bytes)).await;
        Ok(Charge { _permit: permit.map_err(|_| too_many_requests())?, bytes, transfer: None })
    }

    async fn charge_within(&self, bytes: usize, max_wait: Duration) -> Result<Charge, Status> {
        timeout(max_wait, self.charge(bytes)).await.map_err(|_| too_many_requests())?
    }

    /// Starts the clock on a transfer. The connection has to give the charge back within the time
    /// allowed for its bytes, plus `extra`.
    fn begin_transfer(
        &self, charge: &mut Charge, account: &Arc<Account>, extra: Duration,
        idle_checks: Option<Arc<AtomicUsize>>,
    ) {
        let moving = Duration::from_secs_f64(charge.bytes as f64 / MIN_RATE);
        let deadline = Instant::now() + TRANSFER_GRACE + moving + extra;
        let transfer = Arc::new(Transfer { account: account.clone(), deadline, idle_checks });
        register(&self.transfers, &transfer);
        charge.transfer = Some(transfer);
    }

    fn evict_overdue(&self, reason: &str) {
        let has_waiters = Arc::strong_count(&self.waiters) > 1;
        let now = Instant::now();
        for transfer in lock(&self.transfers).iter().filter_map(Weak::upgrade) {
            let mut is_stalled = false;
            if let Some(checks) = &transfer.idle_checks {
                is_stalled = checks.fetch_add(1, Ordering::Relaxed) >= MAX_IDLE_CHECKS;
            }
            if has_waiters && (is_stalled || transfer.deadline <= now) {
                transfer.account.evict(reason);
            }
        }
    }
}

impl Account {
    /// Resolves when the connection has been evicted and must be closed.
    pub(crate) async fn evicted(&self) {
        let _ = self.is_evicted.subscribe().wait_for(|is_evicted| *is_evicted).await;
    }

    fn evict(&self, reason: &str) {
        if !self.is_evicted.send_replace(true) {
            log::warn!(
                "closed a client's connection because the memory budget is full and \
                 {reason}; if that is normal for this client, raise `memory_bytes`"
            );
        }
    }

    fn charge_small(self: &Arc<Self>, bytes: usize) -> SmallCharge {
        self.small_bytes.fetch_add(bytes, Ordering::Relaxed);
        let before = self.budget.small_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before + bytes > self.budget.small_limit {
            self.budget.evict_largest();
        }
        SmallCharge { account: self.clone(), bytes }
    }

    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestMemory {
        RequestMemory {
            overhead: self.charge_small(REQUEST_OVERHEAD),
            response: Mutex::default(),
            idle_checks: Arc::default(),
            is_patient: AtomicBool::new(false),
        }
    }
}

impl Drop for SmallCharge {
    fn drop(&mut self) {
        self.account.small_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.account.budget.small_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl RequestMemory {
    fn account(&self) -> &Arc<Account> {
        &self.overhead.account
    }

    fn budget(&self) -> &Budget {
        &self.account().budget
    }

    pub(crate) fn charge_small(&self, bytes: usize) -> SmallCharge {
        self.account().charge_small(bytes)
    }

    /// Waits until a large request may be read.
    pub(crate) async fn charge_request(&self, bytes: usize) -> Result<Charge, Status> {
        let budget = self.budget();
        let mut charge = match budget.requests.try_charge(bytes) {
            Some(charge) => charge,
            None => {
                // While we wait, the client can fill its window, and that takes memory too. We
                // refuse once the small share is seven eighths full, so that waiting does not get
                // anyone evicted.
                let unread = bytes.min(REQUEST_WINDOW as usize);
                let small_bytes = budget.small_bytes.load(Ordering::Relaxed);
                if small_bytes + unread > budget.small_limit / 8 * 7 {
                    return Err(too_many_requests());
                }
                let permit = self.account().unread_requests.try_acquire();
                let _permit = permit.map_err(|_| too_many_requests())?;
                let _unread = self.charge_small(unread);
                budget.requests.charge_within(bytes, budget.max_wait).await?
            }
        };
        budget.requests.begin_transfer(&mut charge, self.account(), Duration::ZERO, None);
        Ok(charge)
    }

    /// Extends the deadline of a large request that has fully arrived. The client has done its
    /// part, so we allow one timeout for each thing that the request may still wait for: the store,
    /// the share for its response, the share for writes, and the commit.
    pub(crate) fn request_has_arrived(&self, charge: &mut Charge) {
        let budget = self.budget();
        budget.requests.begin_transfer(charge, self.account(), 4 * budget.max_wait, None);
    }

    /// Waits until a write may be proposed.
    pub(crate) async fn charge_write(&self, command: &Command) -> Result<Charge, Status> {
        let Budget { small_writes, large_writes, max_wait, .. } = self.budget();
        let share = if is_large_write(command) { large_writes } else { small_writes };
        share.charge_within(size_of_write(command) + REQUEST_OVERHEAD, *max_wait).await
    }

    /// Lets this response's messages wait for memory for as long as it takes. This is for watches,
    /// whose clients do not retry after "too many requests".
    pub(crate) fn wait_without_timeout(&self) {
        self.is_patient.store(true, Ordering::Relaxed);
    }

    /// Waits until there is memory for a large response. Pass the charge to [`Self::attach`] once
    /// the response is built.
    pub(crate) async fn charge_response(&self, bytes: usize) -> Result<Charge, Status> {
        let budget = self.budget();
        let share = budget.share_for_response(bytes);
        if self.is_patient.load(Ordering::Relaxed) {
            return share.charge(bytes).await;
        }
        let waits = if budget.is_huge(bytes) { HUGE_WAITS } else { 1 };
        share.charge_within(bytes, waits * budget.max_wait).await
    }

    /// Records that the connection has taken a piece of the response.
    pub(crate) fn note_progress(&self) {
        self.idle_checks.store(0, Ordering::Relaxed);
    }

    /// Hands `charge` to the next frame of the response, and starts the clock on sending it.
    pub(crate) fn attach(&self, mut charge: Charge) {
        self.note_progress();
        let share = self.budget().share_for_response(charge.bytes);
        let idle_checks = Some(self.idle_checks.clone());
        share.begin_transfer(&mut charge, self.account(), Duration::ZERO, idle_checks);
        lock(&self.response).push(charge);
    }

    /// Takes the attached charges back, and stops their clocks. This is for a response that still
    /// needs slow work, which we must not hold against the client. Attach them again afterwards.
    pub(crate) fn detach(&self) -> Vec<Charge> {
        let mut charges = take(&mut *lock(&self.response));
        for charge in &mut charges {
            charge.transfer = None;
        }
        charges
    }

    /// Whether a response of this size could be charged without waiting.
    pub(crate) fn has_capacity_for_response(&self, bytes: usize) -> bool {
        self.budget().share_for_response(bytes).free.available_permits() >= bytes
    }

    /// Builds the next message of the response. If the budget has no room for its `size`, we drop
    /// the message, wait for room, and build it again.
    pub(crate) async fn build_response<T>(
        &self, size: impl Fn(&T) -> usize, mut build: impl FnMut() -> Result<T, Status>,
    ) -> Result<T, Status> {
        let mut reserved: Option<Charge> = None;
        loop {
            let message = build()?;
            let bytes = size(&message);
            if bytes <= SMALL {
                return Ok(message);
            }
            let charge = match reserved.take() {
                Some(charge) if charge.bytes >= bytes => Some(charge),
                _ => self.budget().share_for_response(bytes).try_charge(bytes),
            };
            if let Some(charge) = charge {
                self.attach(charge);
                return Ok(message);
            }
            drop(message);
            // Ask for a little extra, in case the message grows while we wait.
            reserved = Some(self.charge_response(bytes + bytes / 8).await?);
        }
    }

    /// Ties the pending charges to `data`, so that they last as long as any slice of it does.
    pub(crate) fn charge_frame(&self, data: Bytes) -> Bytes {
        let large = take(&mut *lock(&self.response));
        let small = large.is_empty().then(|| self.charge_small(data.len()));
        Bytes::from_owner(ChargedFrame { data, _large: large, _small: small })
    }
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;
    use tokio::time::advance;

    const BYTES: usize = 8 << 20;
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn is_evicted(account: &Account) -> bool {
        account.evicted().now_or_never().is_some()
    }

    async fn respond(memory: &RequestMemory, bytes: usize) -> Bytes {
        let build = || Ok(Bytes::from(vec![0; bytes]));
        memory.charge_frame(memory.build_response(Bytes::len, build).await.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn unread_responses_delay_only_large_ones_and_cost_their_connection() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let stalled = budget.open_account();
        let first = respond(&stalled.begin_request(), BYTES / 10).await;
        let second = respond(&stalled.begin_request(), BYTES / 10).await;
        advance(Duration::from_secs(60)).await;
        budget.evict_slow_connections();
        assert!(!is_evicted(&stalled), "nobody waits");

        let healthy = budget.open_account();
        let request = healthy.begin_request();
        let mut large = pin!(respond(&request, BYTES / 10));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(respond(&request, SMALL).now_or_never().is_some());
        budget.evict_slow_connections();
        assert!(is_evicted(&stalled) && !is_evicted(&healthy));
        let unwritten_part = first.slice(..1);
        drop(first);
        assert!(large.as_mut().now_or_never().is_none());
        drop([unwritten_part, second]);
        assert!(large.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_does_not_move_is_evicted_long_before_its_deadline() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let [stalled, reading, waiting] = [(); 3].map(|()| budget.open_account().begin_request());
        let _frames = [respond(&stalled, BYTES).await, respond(&reading, BYTES).await];
        let mut huge = pin!(respond(&waiting, BYTES));
        assert!(huge.as_mut().now_or_never().is_none());
        assert!(respond(&waiting, 2 * SMALL).now_or_never().is_some(), "it has its own line");
        for _ in 0..=MAX_IDLE_CHECKS {
            reading.note_progress();
            budget.evict_slow_connections();
        }
        assert!(is_evicted(stalled.account()) && !is_evicted(reading.account()));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_watch_waits_for_memory_without_a_timeout() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let request = budget.open_account().begin_request();
        let _frames = [respond(&request, BYTES / 32).await, respond(&request, BYTES / 32).await];
        assert!(request.charge_response(2 * SMALL).await.is_err());
        request.wait_without_timeout();
        assert!(timeout(100 * TIMEOUT, request.charge_response(2 * SMALL)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_leave_the_small_ones_their_share() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let request = budget.open_account().begin_request();
        let write = |bytes| Command { response_limit: bytes as u64, ..Command::default() };
        let mut charges = Vec::new();
        while let Ok(charge) = request.charge_write(&write(4 * SMALL)).await {
            charges.push(charge);
        }
        let large = write(4 * SMALL);
        let mut waiting = pin!(request.charge_write(&large));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(request.charge_write(&write(SMALL)).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_has_arrived_is_not_slow() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let unfinished = budget.open_account();
        let finished = budget.open_account();
        let _unfinished = unfinished.begin_request().charge_request(BYTES / 16).await.unwrap();
        let request = finished.begin_request();
        let mut charge = request.charge_request(BYTES / 16).await.unwrap();
        request.request_has_arrived(&mut charge);
        let mut waiting = pin!(request.charge_request(2 * SMALL));
        assert!(waiting.as_mut().now_or_never().is_none());
        advance(TIMEOUT).await;
        budget.evict_slow_connections();
        assert!(is_evicted(&unfinished) && !is_evicted(&finished));
        assert_eq!(waiting.await.err().unwrap().code(), tonic::Code::ResourceExhausted);
    }

    #[test]
    fn too_many_open_requests_cost_the_connection_that_has_the_most() {
        let budget = Budget::new(BYTES, TIMEOUT);
        let greedy = budget.open_account();
        let modest = budget.open_account();
        let fitting = BYTES / 4 / REQUEST_OVERHEAD;
        let _open: Vec<_> = (0..fitting).map(|_| greedy.begin_request()).collect();
        assert!(!is_evicted(&greedy));
        let _more = [modest.begin_request(), modest.begin_request()];
        assert!(is_evicted(&greedy) && !is_evicted(&modest));
    }
}
