//! The code of `docs/growing.md`, and tests of what that page says.

// Only public methods are replicated.
#![allow(missing_docs, unreachable_pub)]

use little_raft_cluster::{Config, Handle, Host, State, backup};
use little_raft_methods::testing::TestCluster;
use little_raft_methods::{ServiceStore, StoreResult};
use little_raft_testkit::{Simulation, bookkeeping, simulate, simulate_methods, unique_id};
use test_support::{code_blocks, wait_for};

use little_raft_methods::{Feed, replicated};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Show {
    seats: usize,
    sold: BTreeMap<String, usize>,
    #[serde(default)]
    sales: Feed<String>,
}

#[replicated]
impl Show {
    pub fn add_seats(&mut self, count: usize) {
        self.seats = self.seats.saturating_add(count);
    }

    pub fn buy(&mut self, order: String) -> Option<usize> {
        if !self.sold.contains_key(&order) && self.sold.len() < self.seats {
            self.sold.insert(order.clone(), self.sold.len() + 1);
            self.sales.push(order.clone());
            self.sales.keep_last(100_000);
        }
        self.sold.get(&order).copied()
    }
}

#[test]
fn no_seat_is_sold_twice() -> Result<(), CallError> {
    let mut cluster = TestCluster::of(Show { seats: 2, ..Show::default() }, 3);
    assert_eq!(cluster.client()?.buy("ann".into()).wait()?, Some(1));
    cluster.partition([cluster.wait_for_leader()?]);
    assert_eq!(cluster.client()?.buy("bo".into()).wait()?, Some(2));
    cluster.heal();
    cluster.restart_all();
    assert_eq!(cluster.client()?.buy("cy".into()).wait()?, None);
    cluster.wait_until_converged(|show| show.sold.clone())?;
    Ok(())
}

use little_raft_methods::{CallError, Consistency, Cursor, Error, Replicated};
use std::time::Duration;

/// Another system's copy of the orders. It stores its cursor along with them.
#[derive(Clone, Default)]
struct Archive {
    cursor: Cursor,
    orders: Vec<String>,
}

fn catch_up(node: &Replicated<Show>, archive: &mut Archive) -> Result<(), CallError> {
    match node.follow(|show| &show.sales, archive.cursor, 100, Duration::from_secs(5)).wait() {
        Ok(page) => {
            archive.orders.extend(page.events);
            archive.cursor = page.next;
        }
        Err(CallError::Replica(Error::Trimmed { .. } | Error::Restored { .. })) => {
            let read = |show: &Show| (show.sold.keys().cloned().collect(), show.sales.clone());
            let (orders, sales) = node.read(Consistency::Linearizable, read).wait()?;
            *archive = Archive { cursor: node.cursor_in(&sales, sales.end())?, orders };
        }
        // The caller goes on at another node, because this one may be cut off, or have stopped.
        Err(error) => return Err(error),
    }
    Ok(())
}

fn log_to(file: std::fs::File) {
    tracing_subscriber::fmt().with_writer(file).init();
}

#[test]
fn the_page_shows_this_code() {
    let words = |code: &str| Vec::from_iter(code.split_whitespace()).join(" ");
    // `examples/tally` tests the first block.
    for block in code_blocks(include_str!("../../../docs/growing.md"), "rust").skip(1) {
        assert!(words(include_str!("growing.rs")).contains(&words(block)), "{block}");
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct OldShow<Seats> {
    seats: Seats,
    sold: BTreeMap<String, usize>,
}

impl<Seats: Clone + Serialize + for<'a> Deserialize<'a> + Send + Sync + 'static> State
    for OldShow<Seats>
{
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, order: String) {
        self.sold.insert(order, self.sold.len() + 1);
    }
}

#[test]
fn methods_go_on_from_the_backup_of_a_state_and_tracing_gets_our_log() -> StoreResult<()> {
    let dir = tempfile::tempdir()?;
    let [file, log] = ["show.backup", "log"].map(|name| dir.path().join(name));
    log_to(std::fs::File::create(&log)?);
    let old = little_raft_testkit::TestCluster::of(OldShow { seats: 2, sold: BTreeMap::new() }, 1);
    old.submit("ann".into())?;
    old.replica(1).write_backup(&file)?;

    let host = Host::open(dir.path().join("data"), "test", "127.0.0.1:0")?;
    let node = Replicated::<Show>::start(&host, "main", Config::new([host.address()]))?;
    node.handle().bootstrap_from(&file)?;
    let seats = ["bo", "ann", "cy"].map(|order| node.client().buy(order.into()).wait());
    assert_eq!(seats, [Ok(Some(2)), Ok(Some(1)), Ok(None)]);

    let is_ours =
        |line: &str| line.contains("little_raft_cluster::") && line.contains(host.address());
    wait_for("a line", || std::fs::read_to_string(&log).ok()?.lines().any(is_ours).then_some(()));
    Ok(())
}

#[test]
fn methods_refuse_the_backup_of_another_struct() -> StoreResult<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("show.backup");
    backup::write(&file, &OldShow { seats: vec![String::from("A1")], sold: BTreeMap::new() })?;
    let error = backup::restore(&file, &mut ServiceStore::<Show>::open(&dir)?).unwrap_err();
    assert!(error.to_string().contains("cannot read"), "{error}");
    Ok(())
}

#[test]
fn a_new_member_of_a_test_cluster_serves_calls_and_feeds() -> Result<(), CallError> {
    let mut cluster = TestCluster::<Show>::new(1);
    cluster.client()?.add_seats(1).wait()?;
    cluster.add_member(2)?;
    cluster.remove_member(1)?;
    assert_eq!(cluster.client()?.buy("ann".into()).wait()?, Some(1));
    assert_eq!(cluster.read(|show| show.sales.end())?, 1);
    let mut archive = Archive::default();
    catch_up(cluster.node(2), &mut archive)?;
    assert_eq!(archive.orders, ["ann"]);

    let other = TestCluster::<Show>::new(1);
    other.client()?.add_seats(1).wait()?;
    catch_up(other.node(1), &mut archive)?;
    assert_eq!(archive.orders, [""; 0]);
    Ok(())
}

/// Each machine has a reader, and the first to finish a step moves the archive on.
fn with_reader(
    read: fn(&Replicated<Show>, &mut Archive) -> Result<(), CallError>,
) -> Simulation<Replicated<Show>, Show> {
    simulate_methods::<Show>()
        .client(|node| {
            let _ = node.client().add_seats(1).wait();
            let _ = node.client().buy(unique_id().to_string()).wait();
        })
        .task(move |node| {
            let mut copy = bookkeeping(|archive: &mut Archive| archive.clone());
            let before = copy.cursor;
            if read(node, &mut copy).is_ok() {
                bookkeeping(|archive: &mut Archive| {
                    if archive.cursor == before {
                        *archive = copy;
                    }
                });
            }
        })
        .eventually(|show| {
            let mut orders = bookkeeping(|archive: &mut Archive| archive.orders.clone());
            orders.sort();
            assert!(orders.iter().eq(show.sold.keys()), "the archive has other orders");
        })
        .seeds(0..6)
}

#[test]
fn a_reader_sees_each_event_once_and_in_order_under_faults() {
    let is_prefix = |show: &Show| {
        bookkeeping(|archive: &mut Archive| {
            assert!(show.sales.iter().take(archive.orders.len()).eq(&archive.orders));
        });
    };
    with_reader(catch_up).invariant(is_prefix).run();
}

#[test]
fn a_reader_misses_nothing_across_a_restore() {
    with_reader(catch_up).with_restore().run();
}

#[test]
fn the_simulation_finds_a_reader_that_only_keeps_a_number() {
    let by_number = |node: &Replicated<Show>, archive: &mut Archive| {
        archive.cursor = node.cursor_at(archive.orders.len() as u64)?;
        catch_up(node, archive)
    };
    let failure = with_reader(by_number).with_restore().try_run().unwrap_err();
    assert!(failure.to_string().contains("the archive has other orders"), "{failure}");
}

/// With `IS_BAD`, this is a release that repeats some messages and drops others.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Chat<const IS_BAD: bool> {
    rooms: [Feed<u64>; 2],
}

#[derive(Debug, Serialize, Deserialize)]
enum Chatter {
    /// Each room gets a message of its own.
    Say(u64),
    Replace(usize),
}

impl<const IS_BAD: bool> State for Chat<IS_BAD> {
    type Command = Chatter;
    type Outcome = ();

    fn apply(&mut self, command: Chatter) {
        match command {
            Chatter::Say(id) => {
                let copies = if IS_BAD { [0, 2, 2][id as usize % 3] } else { 1 };
                for (feed, room) in self.rooms.iter_mut().zip(0..) {
                    (0..copies).for_each(|_| feed.push(2 * id + room));
                }
            }
            Chatter::Replace(room) => self.rooms[room] = Feed::default(),
        }
    }
}

#[derive(Clone, Default, PartialEq)]
struct Listener {
    room: usize,
    cursor: Cursor,
    messages: Vec<u64>,
    commands: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Event {
    None,
    Replacement,
    OtherRoom,
}

/// With `keeps_marks` off, the reader's cursors are those of release 0.4.
fn chat<const IS_BAD: bool>(
    event: Event, keeps_marks: bool,
) -> Simulation<Handle<Chat<IS_BAD>>, Chat<IS_BAD>> {
    let say = move |replica: &Handle<Chat<IS_BAD>>| {
        let is_due = bookkeeping(|listener: &mut Listener| {
            listener.commands += 1;
            listener.room |= usize::from(event == Event::OtherRoom && listener.messages.len() > 2);
            listener.commands.is_multiple_of(20)
        });
        let is_replaced = is_due && event == Event::Replacement;
        let command = if is_replaced { Chatter::Replace(0) } else { Chatter::Say(unique_id()) };
        let _ = replica.submit(command).wait();
    };
    let listen = move |replica: &Handle<Chat<IS_BAD>>| {
        let Listener { room, cursor, messages, .. } = bookkeeping(|it: &mut Listener| it.clone());
        let bare = || replica.cursor_at(messages.len() as u64).unwrap_or(cursor);
        let from = if keeps_marks { cursor.to_string().parse().unwrap() } else { bare() };
        let timeout = Duration::from_secs(1);
        let page = replica.follow(move |chat| &chat.rooms[room], from, 100, timeout).wait();
        bookkeeping(|listener: &mut Listener| match page {
            _ if listener.room != room || listener.messages != messages => {}
            Ok(page) => {
                listener.messages.extend(page.events);
                listener.cursor = page.next;
            }
            Err(Error::Restored { oldest }) => {
                listener.messages.clear();
                listener.cursor = oldest;
            }
            Err(_) => {}
        });
    };
    simulate(Chat::default()).client(say).task(listen).seeds(0..4)
}

fn has_heard_all(chat: &Chat<false>) {
    let Listener { room, messages, .. } = bookkeeping(|listener: &mut Listener| listener.clone());
    assert!(chat.rooms[room].iter().eq(&messages), "the reader has other messages");
}

#[test]
fn a_reader_misses_nothing_if_its_feed_is_replaced_or_it_turns_to_another() {
    for event in [Event::Replacement, Event::OtherRoom] {
        chat(event, true).eventually(has_heard_all).run();
        let failure = chat(event, false).eventually(has_heard_all).try_run().unwrap_err();
        assert!(failure.to_string().contains("other messages"), "{failure}");
    }
}

/// One machine diverges and is rolled back. With two of four, there is a dispute, and with two of
/// three, the third gets their data.
#[test]
fn a_reader_misses_nothing_across_a_bad_release_and_its_repair() {
    let simulation = |voters, machines, keeps_marks| {
        let good = chat::<false>(Event::None, keeps_marks).eventually(has_heard_all).voters(voters);
        good.try_bad_release(chat::<true>(Event::None, keeps_marks), machines, || (), || ())
    };
    for (voters, machines) in [(3, 1), (4, 2), (3, 2)] {
        simulation(voters, machines, true).run();
    }
    let failure = simulation(3, 1, false).seeds(0..20).try_run().unwrap_err();
    assert!(failure.to_string().contains("other messages"), "{failure}");
}
