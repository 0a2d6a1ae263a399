//! One real host on the simulated operating system. It starts from the disk of a member of three.

use crate::input::{IS_TRACED, Input};
use crate::invent::View;
use crate::peers::{self, CLUSTER, GROUP, REPLICAS};
use crate::subjects::{Database, List, Subject};
use little_raft::{Body, Entry, LogId, LogUpdate, Message, Snapshot, Storage};
use little_raft_cluster::config::Consent;
use little_raft_cluster::storage::{DiskStorage, Identity};
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Handle, Host, SnapshotData, Transition};
use little_raft_system::simulator::{Action, LoadedReplica, Observation};
use little_raft_testkit::engine::os::network::{self, name_of};
use little_raft_testkit::engine::os::scheduler::{self, MachineID, NEVER, Time, check, sleep};
use little_raft_testkit::engine::os::{self, disk, volume::Volume};
use little_raft_testkit::engine::settings::{Observer, Settings};
use little_raft_testkit::engine::{self, replica_loop::raft_of};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, mpsc};
use std::time::Duration;
use std::{io, thread};

pub(crate) const DIR: &str = "/srv/data";
pub(crate) const BACKUP: &str = "/srv/old.backup";
const WAL: &str = "/srv/wal";
/// The prepared group has applied the commands from 1 up to this one.
pub(crate) const PREPARED_COMMANDS: u64 = 6;
/// Far more than any input needs, unless the replica spins.
const MAX_ITERATIONS: u32 = 20_000;

/// How far an input has got: how often each thing has happened, by its name.
pub type Reach = BTreeMap<String, usize>;

/// Everything outside the host's process.
pub(crate) struct World {
    pub(crate) input: Input,
    pub(crate) prepared: &'static Prepared,
    pub(crate) config: Config,
    pub(crate) has_database: bool,
}

pub(crate) struct Prepared {
    volume: Volume,
    pub(crate) group_id: u64,
    pub(crate) ids: [u64; REPLICAS],
}

/// What we have seen of the replica.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) view: View,
    pub(crate) sent_packets: Vec<Vec<u8>>,
    /// The snapshot that it has announced last.
    pub(crate) offer: Option<Snapshot<SnapshotData>>,
    iterations: u32,
    reach: Reach,
}

static WITH_LIST: LazyLock<Prepared> = LazyLock::new(prepare::<List>);
static WITH_DATABASE: LazyLock<Prepared> = LazyLock::new(prepare::<Database>);

thread_local! {
    pub(crate) static SEEN: RefCell<Seen> = RefCell::default();
}

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) fn count(event: &str) {
    SEEN.with_borrow_mut(|seen| *seen.reach.entry(event.into()).or_default() += 1);
}

struct Watcher;

impl Observer for Watcher {
    fn iterate(&self, replica: &mut dyn LoadedReplica, alarm: &AtomicBool) -> io::Result<Time> {
        let result = replica.iterate(alarm);
        let iterations = SEEN.with_borrow_mut(|seen| {
            seen.view = View::of(raft_of(replica));
            seen.iterations += 1;
            seen.iterations
        });
        check!(iterations < MAX_ITERATIONS, "a replica does not spin", "it is at {iterations}");
        result
    }

    fn observe(&self, observation: Observation<'_>) {
        match observation {
            Observation::Acting(Action::Packs(packet)) => {
                SEEN.with_borrow_mut(|seen| seen.sent_packets.push(packet.into()))
            }
            Observation::Acting(Action::Handles(message)) => {
                let text = format!("{message:?}");
                count(&format!("handled {}", text.split(['(', ' ']).next().unwrap_or_default()));
            }
            Observation::Sending(message) => {
                if let Some(message) = message.downcast_ref::<Message<Transition, SnapshotData>>()
                    && let Body::InstallSnapshot { snapshot, .. } = &message.body
                {
                    SEEN.with_borrow_mut(|seen| seen.offer = Some(snapshot.clone()));
                }
            }
            _ => {}
        }
    }
}

/// Panics if the run violates any check.
fn simulate(is_traced: bool, main: impl FnOnce() + Send + 'static) -> Reach {
    let run = move || {
        let settings = Settings {
            observer: &Watcher,
            is_traced,
            last_machine: 4,
            election_timeout: millis(500),
            faults_end: Time::ZERO,
            locks_per_preemption: 1 << 40,
            longest_preemption: Time::ZERO,
            small_limits: 0.0,
        };
        network::with(|wires| wires.buffer_bytes = 128 << 10);
        engine::set_limit("smallest segment", 2048);
        let report = engine::run(settings, main);
        (report, SEEN.take().reach)
    };
    let (report, reach) = thread::spawn(run).join().expect("the simulator catches all panics");
    report.trace.iter().for_each(|line| trace!("{line}"));
    assert_eq!(report.violation, None);
    reach
}

/// Runs a process on a machine, and waits for its end.
pub(crate) fn run_process(machine: MachineID, main: impl FnOnce() + 'static) {
    let process = scheduler::start_process(machine, || {
        main();
        os::kill(scheduler::process());
    });
    while scheduler::is_running(process) {
        scheduler::park(NEVER);
    }
}

fn config() -> Config {
    let mut config = Config::new((1..=3).map(name_of));
    config.snapshot_bytes = 4 << 10;
    config.consistency_check_interval = Some(millis(300));
    config.call_timeout = millis(2000);
    config
}

pub(crate) fn start<S: Subject>(config: Config) -> io::Result<Handle<S>> {
    // Our peers only answer without a secret, but the host accepts both kinds of handshake.
    let secret = String::from_iter(peers::SECRET.map(|byte| format!("{byte:02x}")));
    let transport = Transport::tcp().with_secret(&format!("none,{secret}"))?;
    let host = Host::open_with(DIR, CLUSTER, &name_of(scheduler::machine()), transport)?;
    host.start(GROUP, config, S::open())
}

/// Lets three real hosts bootstrap a group and write to it, and keeps the disk of the first.
fn prepare<S: Subject>() -> Prepared {
    const IS_HEALTHY: &str = "nothing is faulty yet";
    let (sender, result) = mpsc::channel();
    simulate(false, move || {
        let others = [2, 3].map(|machine| {
            scheduler::start_process(machine, || {
                let _replica = start::<S>(config().bootstrapping()).expect(IS_HEALTHY);
                scheduler::sleep_until(NEVER);
            })
        });
        run_process(1, move || {
            let replica = start::<S>(config().bootstrapping()).expect(IS_HEALTHY);
            sleep(millis(3000));
            for number in 1..=PREPARED_COMMANDS {
                replica.submit(number).wait().expect(IS_HEALTHY);
                if number == 2 || number == 4 {
                    replica.snapshot().wait().expect(IS_HEALTHY);
                }
            }
            replica.write_backup(BACKUP).and_then(|()| write_wal()).expect(IS_HEALTHY);
            sleep(millis(1000));
            // The last two are no members, and have arbitrary IDs.
            let mut ids = [0, 0, 0, 44, 55];
            for (id, address) in replica.members() {
                let position = (1..=3).position(|machine| name_of(machine) == address);
                ids[position.expect(IS_HEALTHY)] = id as u64;
            }
            let mut volume = disk::with(1, |disk| disk.volume.clone());
            volume.sync_all();
            let group_id = replica.group_id().expect(IS_HEALTHY);
            let _ = sender.send(Prepared { volume, group_id, ids });
        });
        others.into_iter().for_each(os::kill);
    });
    result.recv().expect(IS_HEALTHY)
}

fn identity() -> Identity {
    Identity { cluster: 1.into(), replica: 1 }
}

pub(crate) fn open_wal() -> io::Result<DiskStorage<u64, u64>> {
    DiskStorage::open(WAL, identity())
}

/// Writes the log of a replica on the two traits, whose snapshot is the last of its numbers.
fn write_wal() -> io::Result<()> {
    DiskStorage::create(WAL, identity())?;
    let mut storage = open_wal()?.with_segment_size(1024);
    storage.load()?;
    for first in 1..=5 {
        let transitions = vec![first as u64].into();
        let entries = vec![Entry { term: 1, transitions, membership: None }];
        let snapshot = Snapshot { last_included_index: 2, last_included_term: 1, data: 2 };
        let base = if first < 4 { LogId::default() } else { snapshot.last() };
        let snapshot = (first == 4).then_some(snapshot);
        let membership = Arc::default();
        let update =
            LogUpdate { term: 1, voted_for: None, base, membership, first, entries, snapshot };
        storage.persist(update)?;
    }
    Ok(())
}

/// The first byte chooses the host's settings.
pub(crate) fn with_world(bytes: &[u8], run: fn(World)) -> Reach {
    let input = Input::new(bytes);
    let choices = input.byte();
    let [has_database, has_slow_disk, keeps_no_entries, is_replacing] =
        [0, 1, 2, 3].map(|bit| choices >> bit & 1 == 1);
    let prepared: &Prepared = if has_database { &WITH_DATABASE } else { &WITH_LIST };
    simulate(*IS_TRACED, move || {
        disk::with(1, |disk| disk.volume = prepared.volume.clone());
        let mut config = config();
        if has_slow_disk {
            engine::set_limit("slow writes in a row", 0);
            disk::with(1, |disk| disk.fsync = millis(3));
        }
        if keeps_no_entries {
            engine::set_limit("bytes of a short log", 256);
            config.catch_up_bytes = 0;
        }
        if is_replacing {
            config = config.replacing();
            config.consent = Consent::ToAny;
        }
        let listeners = [2, 3, 4].map(|machine| scheduler::start_process(machine, peers::listen));
        run(World { input, prepared, config, has_database });
        listeners.into_iter().for_each(os::kill);
    })
}
