//! `check` finds and explains the bugs that a replicated struct can have.

use little_raft_methods::check::{Check, check};
use little_raft_methods::{OrStop, Service, now, replicated};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::panic::{UnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, SystemTime};

/// Runs a test that must fail, and returns its message.
fn failure_of(test: impl FnOnce() + UnwindSafe) -> String {
    let panic = catch_unwind(test).expect_err("the bug must be found");
    *panic.downcast::<String>().expect("the panic has a text")
}

/// Runs `check` on a service with a bug. Its message must contain each of these texts.
fn finds<S: Service>(texts: &[&str]) {
    let error = failure_of(|| check::<S>(0..200));
    for text in texts {
        assert!(error.contains(text), "it does not say {text:?}:\n{error}");
    }
}

/// Jobs that wait, and jobs that a client has taken for a limited time.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    jobs: VecDeque<Job>,
    taken: BTreeMap<Job, SystemTime>,
    /// Nothing depends on the order of this map.
    pushed: HashMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Job {
    Mail { to: String, copies: Vec<u8> },
    Wait(Duration),
    Nothing,
}

#[replicated]
impl Queue {
    pub fn push(&mut self, client: &str, job: Job) -> usize {
        *self.pushed.entry(client.to_string()).or_default() += 1;
        self.jobs.push_back(job);
        self.jobs.len()
    }

    pub fn take(&mut self) -> Option<Job> {
        let now = now();
        let jobs = &mut self.jobs;
        self.taken.retain(|job, until| {
            let is_late = *until < now;
            if is_late {
                jobs.push_back(job.clone());
            }
            !is_late
        });
        let job = self.jobs.pop_front()?;
        self.taken.insert(job.clone(), now + Duration::from_secs(30));
        Some(job)
    }

    pub fn finish(&mut self, job: Job) -> Result<(), String> {
        self.taken.remove(&job).map(|_| ()).ok_or_else(|| format!("{job:?} was not taken"))
    }

    /// Waits for a job.
    pub fn next(&self) -> Poll<Job> {
        self.jobs.front().cloned().map_or(Poll::Pending, Poll::Ready)
    }

    pub fn pushed(&self) -> HashMap<String, u64> {
        self.pushed.clone()
    }
}

#[test]
fn a_service_without_bugs_passes() {
    check::<Queue>(0..200);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ReadsClock {
    times: VecDeque<SystemTime>,
}

#[replicated]
impl ReadsClock {
    pub fn push(&mut self) {
        self.times.push_back(SystemTime::now());
    }

    pub fn take(&mut self) -> Option<SystemTime> {
        self.times.pop_front()
    }
}

#[test]
fn a_method_that_reads_the_clock_is_named() {
    finds::<ReadsClock>(&[
        "`ReadsClock::push` is not deterministic.",
        "\n    push()\n\n    Another node then has a different state: at `times[0].",
        " instead of ",
        "`little_raft_methods::now()`",
    ]);
}

#[derive(Clone, Serialize, Deserialize)]
struct BeginsWithClock {
    created: SystemTime,
}

impl Default for BeginsWithClock {
    fn default() -> Self {
        BeginsWithClock { created: SystemTime::now() }
    }
}

#[replicated]
impl BeginsWithClock {
    pub fn touch(&mut self) {}
}

#[test]
fn new_states_that_differ_are_found() {
    finds::<BeginsWithClock>(&[
        "`BeginsWithClock::default` is not deterministic.",
        "has a different state: at `created.",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct HidesClock {
    used: Option<SystemTime>,
}

#[replicated]
impl HidesClock {
    pub fn touch(&mut self) {
        self.used = Some(SystemTime::now());
    }

    pub fn reset(&mut self) {
        self.used = None;
    }
}

#[test]
fn a_difference_that_no_method_returns_is_found() {
    finds::<HidesClock>(&[
        "`HidesClock::touch` is not deterministic.",
        "\n    touch()\n\n    Another node then has a different state: at `used.",
    ]);
}

/// How often the next method was called, on any node.
static CALLS: AtomicU32 = AtomicU32::new(0);

#[derive(Clone, Default, Serialize, Deserialize)]
struct DiffersOnce;

#[replicated]
impl DiffersOnce {
    pub fn is_call_100(&mut self) -> bool {
        CALLS.fetch_add(1, Ordering::Relaxed) == 100
    }
}

#[test]
fn a_difference_that_happens_only_once_is_found() {
    finds::<DiffersOnce>(&[
        "`DiffersOnce` is not deterministic.",
        "`is_call_100()`",
        "This did not happen again with the same seed.",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct DependsOnOrder {
    names: HashMap<String, u8>,
}

#[replicated]
impl DependsOnOrder {
    pub fn add(&mut self, name: String, value: u8) {
        self.names.insert(name, value);
    }

    pub fn remove_any(&mut self) -> Option<String> {
        let name = self.names.keys().next()?.clone();
        self.names.remove(&name);
        Some(name)
    }
}

#[test]
fn a_method_that_depends_on_the_order_of_a_hash_map_is_named() {
    finds::<DependsOnOrder>(&[
        "`DependsOnOrder::remove_any` is not deterministic.",
        "\n    remove_any()  returns Some(\"",
        "`BTreeMap` or a `BTreeSet`",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Skips {
    jobs: Vec<String>,
    #[serde(skip)]
    taken: u32,
}

#[replicated]
impl Skips {
    pub fn push(&mut self, job: &str) {
        self.jobs.push(job.to_string());
    }

    pub fn take(&mut self) -> Option<String> {
        self.taken += 1;
        self.jobs.pop()
    }

    pub fn taken(&self) -> u32 {
        self.taken
    }
}

#[test]
fn a_field_that_is_not_serialized_is_found() {
    finds::<Skips>(&[
        "`Skips` does not survive a snapshot.",
        "\n    (snapshot and restore)\n",
        "returns 0,",
        "but 1 without the snapshot",
        "`#[serde(skip)]`",
    ]);
}

/// Clones share the number.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shares {
    #[serde(with = "shared")]
    number: Arc<Mutex<u32>>,
}

mod shared {
    use super::*;
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(number: &Arc<Mutex<u32>>, to: S) -> Result<S::Ok, S::Error> {
        number.lock().unwrap_or_else(PoisonError::into_inner).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Mutex<u32>>, D::Error> {
        Ok(Arc::new(Mutex::new(u32::deserialize(from)?)))
    }
}

#[replicated(clones_are_independent)]
impl Shares {
    pub fn increase(&mut self) -> u32 {
        let mut number = self.number.lock().unwrap_or_else(PoisonError::into_inner);
        *number += 1;
        *number
    }
}

#[test]
fn clones_that_share_data_are_found() {
    finds::<Shares>(&[
        "`Shares` does not survive a snapshot.",
        "\n    increase()  returns 1\n",
        "has loaded a snapshot has a different state: at `number`, it has 1 instead of 0",
        "`Clone` that shares data",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Renames {
    #[serde(rename(serialize = "amount"))]
    number: u32,
}

#[replicated]
impl Renames {
    pub fn increase(&mut self) -> u32 {
        self.number += 1;
        self.number
    }
}

#[test]
fn a_state_that_cannot_be_loaded_is_found() {
    finds::<Renames>(&["`Renames` cannot be serialized.", "(snapshot and restore)  fails: "]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stack {
    jobs: Vec<String>,
}

#[replicated]
impl Stack {
    pub fn push(&mut self, job: &str) {
        self.jobs.push(job.to_string());
    }

    pub fn remove(&mut self, place: usize) -> String {
        self.jobs.remove(place)
    }
}

#[test]
fn a_method_that_panics_is_found() {
    finds::<Stack>(&[
        "`Stack::remove` panics.",
        "panics: removal index",
        "methods/tests/check/services.rs:",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Prices {
    latest: u8,
}

#[replicated]
impl Prices {
    pub fn set(&mut self, price: &str) {
        self.latest = price.parse().or_stop();
    }
}

#[test]
fn stopping_for_an_error_in_the_arguments_is_found() {
    finds::<Prices>(&["`Prices::set` stops every node.", "calls `or_stop`", "machine failures"]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    names: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    // It should have `default` too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    names: Vec<String>,
}

#[replicated]
impl Accounts {
    pub fn open(&mut self, account: Account) {
        self.names.extend(account.names);
    }
}

#[test]
fn arguments_that_cannot_be_read_are_found() {
    finds::<Accounts>(&[
        "`Accounts::open` cannot be called: nodes cannot read its arguments.",
        "open(Account",
        "`skip_serializing_if`",
    ]);
}

/// A number in a text, such as `#4711`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Number(u64);

impl TryFrom<String> for Number {
    type Error = String;

    fn try_from(text: String) -> Result<Number, String> {
        let number = text.strip_prefix('#').and_then(|number| number.parse().ok());
        number.map(Number).ok_or_else(|| format!("{text:?} does not look like #4711"))
    }
}

impl From<Number> for String {
    fn from(number: Number) -> String {
        format!("#{}", number.0)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    sum: u64,
}

#[replicated]
impl Sum {
    pub fn add(&mut self, begin: Begin, number: Number) -> u64 {
        assert!(number.0 != 4712, "not this one");
        self.sum += number.0 + begin.0.len() as u64;
        self.sum
    }

    pub fn reset(&mut self, number: Number) {
        self.sum = number.0;
    }
}

#[test]
fn a_type_that_refuses_random_values_needs_examples() {
    finds::<Sum>(&[
        "No random arguments fit `add`: argument 2 needs a `Number`, which rejects the generated \
         values:",
        "does not look like #4711",
        "example(\"add\", ",
    ]);
    // The other method gets the number of the example.
    let begin = "2027-01-15T08:10:00";
    let check = Check::<Sum>::new().example("add", (begin, Number(4711)));
    check.run(0..20);
    let check = check.example("add", (begin, Number(4712)));
    let error = failure_of(|| check.run(0..20));
    assert!(error.contains(", \"#4712\")  panics: not this one"), "{error}");
}

#[test]
fn an_example_with_other_types_is_refused() {
    let error = failure_of(|| drop(Check::<Sum>::new().example("reset", ("4711",))));
    let expected = "the example (\"4711\") does not fit `reset`, which takes (Number,): \"4711\" \
                    does not look like #4711";
    assert_eq!(error, expected);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Lists {
    names: BTreeMap<String, u32>,
}

#[derive(Serialize, Deserialize)]
struct Listing {
    // It should have `default` too.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<String, u32>,
}

#[replicated]
impl Lists {
    pub fn list(&self) -> Listing {
        Listing { names: self.names.clone() }
    }
}

#[test]
fn a_result_that_cannot_be_sent_is_found() {
    finds::<Lists>(&[
        "`Lists::list` returns a result that cannot be stored.",
        "list()  fails: missing field `names`",
    ]);
}

/// Reuses free slots for new entries, in an order that is not serialized.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Places {
    jobs: slab::Slab<String>,
}

#[replicated]
impl Places {
    pub fn add(&mut self, job: String) -> usize {
        self.jobs.insert(job)
    }

    pub fn remove(&mut self, place: usize) -> Option<String> {
        self.jobs.try_remove(place)
    }
}

#[test]
fn a_container_that_reuses_free_slots_is_found() {
    finds::<Places>(&["`Places` does not survive a snapshot.", "`Slab`"]);
}

/// Sells seats of events.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Bookings {
    events: BTreeMap<String, u32>,
    sold: BTreeMap<Ticket, Payment>,
    next: u32,
}

#[derive(Clone, Serialize, Deserialize)]
struct Event {
    name: String,
    begin: Begin,
    seats: u32,
}

/// A date and a time, such as `2027-01-15T08:10:00`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Begin(String);

impl TryFrom<String> for Begin {
    type Error = String;

    fn try_from(text: String) -> Result<Begin, String> {
        if text.contains("T08:") { Ok(Begin(text)) } else { Err(format!("{text:?} has no time")) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Ticket {
    event: String,
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Payment {
    Open { until: SystemTime },
    Done,
}

#[replicated]
impl Bookings {
    pub fn add_event(&mut self, event: Event) {
        self.events.insert(event.name, event.seats);
    }

    pub fn book(&mut self, event: &str) -> Option<Ticket> {
        let seats = self.events.get_mut(event)?;
        *seats = seats.checked_sub(1)?;
        self.next += 1;
        let ticket = Ticket { event: event.to_string(), code: format!("ticket-{}", self.next) };
        let until = now() + Duration::from_secs(600);
        self.sold.insert(ticket.clone(), Payment::Open { until });
        Some(ticket)
    }

    pub fn pay(&mut self, ticket: Ticket) -> Result<(), String> {
        match self.sold.get_mut(&ticket) {
            Some(payment) if *payment != Payment::Done => *payment = Payment::Done,
            _ => return Err(format!("there is nothing to pay for {ticket:?}")),
        }
        Ok(())
    }

    /// Unpaid tickets, each with the time at which it is released.
    pub fn open(&self) -> Vec<(Ticket, SystemTime)> {
        let mut open = Vec::new();
        for (ticket, payment) in &self.sold {
            if let Payment::Open { until } = payment {
                open.push((ticket.clone(), *until));
            }
        }
        open
    }

    pub fn give_back(&mut self, tickets: Vec<Ticket>, until: SystemTime) -> usize {
        let before = self.sold.len();
        self.sold.retain(|ticket, payment| {
            !tickets.contains(ticket) || *payment != Payment::Open { until }
        });
        before - self.sold.len()
    }
}

/// Each method needs a value that another one took or returned. `check` fails if one of them never
/// works.
#[test]
fn calls_meet_the_data_of_other_calls() {
    check::<Bookings>(0..200);
}

/// Counts those who know the code.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Discounts {
    used: u32,
}

#[replicated]
impl Discounts {
    pub fn redeem(&mut self, code: &str) -> Result<(), String> {
        if code != "summer-28" {
            return Err(format!("{code:?} is no code"));
        }
        self.used += 1;
        Ok(())
    }

    /// Waits until all earlier calls are done.
    pub fn wait(&mut self) {}
}

#[test]
fn a_method_that_never_works_needs_an_example() {
    finds::<Discounts>(&[
        "`Discounts::redeem` did not change the state in any of ",
        "\n    redeem(\"a\")  returns Err(\"\\\"a\\\" is no code\")\n",
        "a tuple of type `(String,)`:\n\n",
        ".example(\"redeem\", …)",
    ]);
    // A few calls are not enough to conclude that the method never works.
    check::<Discounts>(0..20);

    let check = Check::<Discounts>::new().example("redeem", ("summer-28",));
    let error = failure_of(|| check.run(0..200));
    assert!(error.contains("`Discounts::wait` did not change the state"), "{error}");
    check.changes_nothing("wait").run(0..200);
}

/// Sells a house to those who have enough money.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Houses {
    money: BTreeMap<String, u64>,
    sold: u32,
}

#[replicated]
impl Houses {
    pub fn deposit(&mut self, client: &str, amount: u64) {
        *self.money.entry(client.to_string()).or_default() += amount;
    }

    pub fn buy(&mut self, client: &str, house: &str) -> Result<(), String> {
        if house != "house-4711" {
            return Err("a house that does not exist".to_string());
        }
        let money = self.money.get_mut(client).ok_or("no account")?;
        *money = money.checked_sub(1_000_000).ok_or("too little money")?;
        self.sold += 1;
        Ok(())
    }
}

#[test]
fn examples_may_need_examples_for_the_calls_before_them() {
    let check = Check::<Houses>::new().example("buy", ("ann", "house-4711"));
    let error = failure_of(|| check.run(0..300));
    for text in [
        "`Houses::buy` did not change the state in any of ",
        "\n    buy(\"ann\", \"house-4711\")  returns Err(\"no account\")\n",
        "\n    buy(\"ann\", \"house-4711\")  returns Err(\"too little money\")\n\n",
        "`buy` has examples, so other calls must prepare the state",
        "These methods have no examples yet: `deposit`.",
    ] {
        assert!(error.contains(text), "it does not say {text:?}:\n{error}");
    }
    for text in ["Give an example of arguments", "a house that does not exist"] {
        assert!(!error.contains(text), "it says {text:?}:\n{error}");
    }
    check.example("deposit", ("ann", 1_000_000)).run(0..300);
}

/// Returns its sum, which may become the next amount.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Savings {
    balance: u32,
}

#[replicated]
impl Savings {
    pub fn deposit(&mut self, amount: u32) -> u32 {
        self.balance += amount;
        self.balance
    }
}

#[test]
fn sums_do_not_grow_until_they_overflow() {
    check::<Savings>(0..200);
}

/// Places that are held for some hours, or for days.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Holds {
    held: BTreeMap<u8, SystemTime>,
    ended: Vec<(u8, SystemTime)>,
}

#[replicated]
impl Holds {
    pub fn hold(&mut self, place: u8) -> bool {
        let is_free = !self.held.contains_key(&place);
        let hours = u64::from(place).pow(3);
        self.held.entry(place).or_insert_with(|| now() + Duration::from_secs(3600 * hours));
        is_free
    }

    pub fn ended(&mut self) -> Vec<(u8, SystemTime)> {
        std::mem::take(&mut self.ended)
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.held.values().min().copied()
    }

    #[call_at(next_end)]
    fn end(&mut self) {
        let ended = &mut self.ended;
        self.held.retain(|place, until| {
            let is_over = *until <= now();
            if is_over {
                ended.push((*place, now()));
            }
            !is_over
        });
    }
}

#[test]
fn timers_are_called_in_the_clusters_as_without_one() {
    check::<Holds>(0..200);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ForgetsTheHour {
    held: BTreeMap<u8, SystemTime>,
}

#[replicated]
impl ForgetsTheHour {
    pub fn hold(&mut self, place: u8) -> usize {
        self.held.insert(place, now() + Duration::from_secs(600));
        self.held.len()
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.held.values().min().copied()
    }

    #[call_at(next_end)]
    fn end(&mut self) {
        // The bug: this keeps the expired holds and drops the live ones.
        self.held.retain(|_, until| *until <= now());
    }
}

#[test]
fn a_timer_that_never_ends_is_found() {
    finds::<ForgetsTheHour>(&[
        "`ForgetsTheHour` has a timer that stays due.",
        "(time passes)  fails: `end` was called 100 times, and is still due",
        "`#[call_at(…)]`",
    ]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct EndsByClock {
    held: BTreeMap<u8, SystemTime>,
    ended: Vec<SystemTime>,
}

#[replicated]
impl EndsByClock {
    pub fn hold(&mut self, place: u8) {
        self.held.insert(place, now());
    }

    pub fn ended(&mut self) -> Vec<SystemTime> {
        std::mem::take(&mut self.ended)
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.held.values().min().copied()
    }

    #[call_at(next_end)]
    fn end(&mut self) {
        self.held.clear();
        self.ended.push(SystemTime::now());
    }
}

#[test]
fn a_timer_that_differs_between_nodes_is_found() {
    finds::<EndsByClock>(&["is not deterministic.", "(time passes)", "calls end"]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ListsMap {
    numbers: HashMap<u8, ()>,
}

#[replicated]
impl ListsMap {
    pub fn add(&mut self, number: u8) -> Vec<u8> {
        self.numbers.insert(number, ());
        self.numbers.keys().copied().collect()
    }
}

#[test]
fn a_list_in_the_order_of_a_hash_map_is_found() {
    finds::<ListsMap>(&["`ListsMap::add` is not deterministic."]);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Visits {
    pages: u32,
    count: std::cell::Cell<u32>,
}

#[replicated]
impl Visits {
    pub fn add_page(&mut self) {
        self.pages += 1;
    }

    pub fn visit(&self) -> u32 {
        self.count.replace(self.count.get() + 1)
    }
}

#[test]
fn a_method_that_changes_the_state_without_mut_is_named() {
    finds::<Visits>(&[
        "`Visits::visit` takes `&self`, but changes the state",
        "Make it take `&mut self`",
    ]);
}
