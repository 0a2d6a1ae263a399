//! Streams that the program supplies.

use crate::proxy::{Filter, relay};
use crate::support::*;
use crate::wire::{Peer, WELCOME, frame, greet, hello, wait_until_closed};
use little_raft::Hint;
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Host};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};

/// Takes over the far end of a connection.
type Accept = Box<dyn Fn(TcpStream) -> io::Result<()> + Send>;

/// Connects networks and hosts by names that TCP knows nothing of.
#[derive(Clone, Default)]
pub(crate) struct Switchboard {
    lines: Arc<Mutex<BTreeMap<String, Accept>>>,
    connections: Arc<AtomicUsize>,
}

/// A host can be dialed, and stays open, for as long as this exists.
pub(crate) struct Plug {
    board: Switchboard,
    name: String,
}

impl Drop for Plug {
    fn drop(&mut self) {
        self.board.lines.lock().remove(&self.name);
    }
}

/// Like DNS, we ignore case and a final dot.
fn resolve(name: &str) -> String {
    name.to_lowercase().replace(".:", ":")
}

/// Both ends are non-blocking, as they are when they come from an async runtime.
fn socket_pair() -> io::Result<[TcpStream; 2]> {
    let port = TcpListener::bind("127.0.0.1:0")?;
    let dialed = TcpStream::connect(port.local_addr()?)?;
    let (accepted, _) = port.accept()?;
    dialed.set_nonblocking(true)?;
    accepted.set_nonblocking(true)?;
    Ok([dialed, accepted])
}

impl Switchboard {
    pub(crate) fn dial(&self, name: &str) -> io::Result<TcpStream> {
        let lines = self.lines.lock();
        let accept = lines.get(&resolve(name)).ok_or(ErrorKind::ConnectionRefused)?;
        let [dialed, accepted] = socket_pair()?;
        accept(accepted)?;
        self.connections.fetch_add(1, SeqCst);
        Ok(dialed)
    }

    pub(crate) fn transport(&self) -> Transport {
        let board = self.clone();
        Transport::custom(move |name| board.dial(name)).with_secret("none").unwrap()
    }

    /// A transport on which all that we send to `target` goes through the filter.
    pub(crate) fn filtering(&self, target: &'static str, filter: Arc<Filter>) -> Transport {
        let board = self.clone();
        Transport::custom(move |name| {
            let server = board.dial(name)?;
            if name != target {
                return Ok(server);
            }
            let [dialed, client] = socket_pair()?;
            let number = board.connections.load(SeqCst);
            let filter = filter.clone();
            relay(client, server, move |bytes| filter(number, bytes));
            Ok(dialed)
        })
        .with_secret("none")
        .unwrap()
    }

    /// A connection on which the test plays this process at the address `from`. The receiver dials
    /// that address before it reads on, so we answer there too.
    pub(crate) fn dial_as(&self, from: &str, process: u64, to: &str) -> TcpStream {
        let [kind, version, _] = WELCOME;
        let welcome = frame(&postcard::to_vec(&(kind, version, process)).unwrap());
        let kept_open = Mutex::new(Vec::new());
        let answer = move |mut stream: TcpStream| {
            stream.write_all(&welcome)?;
            kept_open.lock().push(stream);
            Ok(())
        };
        self.lines.lock().entry(resolve(from)).or_insert(Box::new(answer));
        let stream = self.dial(to).unwrap();
        stream.set_nonblocking(false).unwrap();
        stream
    }

    pub(crate) fn peer(&self, id: usize, name: &str, transport: Transport) -> Peer {
        Peer::on(self.network(id, name, transport), "test")
    }

    /// A network whose address is its ID, as `Handle::start` requires.
    pub(crate) fn numbered(&self, id: usize, transport: Transport) -> TcpNetwork {
        self.network(id, &id.to_string(), transport)
    }

    fn network(&self, id: usize, name: &str, transport: Transport) -> TcpNetwork {
        let network = TcpNetwork::bind_with(identity(id), name, transport).unwrap();
        let line = network.clone();
        self.lines.lock().insert(resolve(name), Box::new(move |stream| line.accept(stream)));
        network
    }

    pub(crate) fn plug(&self, host: &Host) -> Plug {
        let name = resolve(host.address());
        let host = host.clone();
        self.lines.lock().insert(name.clone(), Box::new(move |stream| host.accept(stream)));
        Plug { board: self.clone(), name }
    }
}

#[test]
fn hosts_without_a_port_replicate_and_learn_the_address_of_a_new_member() {
    let mut disks = Disks::new(1, 1);
    disks.config.seeds = vec!["left".into()];
    let board = Switchboard::default();
    let hosts = [(1, "left"), (2, "/right:0")].map(|(id, name)| {
        Host::open_with(disks.dir(id), CLUSTER, name, board.transport()).unwrap()
    });
    let _plugs = hosts.each_ref().map(|host| board.plug(host));
    let [one, two] =
        hosts.map(|host| host.start("main", disks.config.clone(), Text::default()).unwrap());
    let text = "long".repeat(100_000);
    insist(|| one.submit(text.clone()).wait());
    insist(|| one.add_voter("/right:0").wait());
    assert!(insist(|| two.read(|read| read.0 == text).wait()));
    assert!(board.connections.load(SeqCst) < 10, "the connections do not last");
}

#[test]
fn a_refusal_means_that_the_peer_is_down() {
    let board = Switchboard::default();
    let mut one = board.peer(1, "one", board.transport());
    let mut two = board.peer(2, "two", board.transport());
    one.set_peer(2, "two");
    one.reach(&mut two);
    one.dial(3, "three");
    one.wait_for_hint(Hint::Down(3));
}

#[test]
fn a_dial_that_hangs_holds_up_no_other_peer() {
    let board = Switchboard::default();
    let mut two = board.peer(2, "two", board.transport());
    let (hanging, has_hung) = mpsc::channel();
    let gate = Arc::new(Mutex::new(()));
    let _closed = gate.lock();
    let transport = Transport::custom({
        let board = board.clone();
        let gate = gate.clone();
        move |name| {
            if name == "tar-pit" && hanging.send(()).is_ok() {
                drop(gate.lock());
            }
            board.dial(name)
        }
    });
    let mut one = board.peer(1, "one", transport.with_secret("none").unwrap());
    one.dial(3, "tar-pit");
    has_hung.recv_timeout(DEADLINE).unwrap();
    one.set_peer(2, "two");
    one.reach(&mut two);
}

#[test]
fn a_peer_that_we_cannot_reach_is_only_forgotten_once_it_stops_reaching_us() {
    keep_warnings();
    let board = Switchboard::default();
    let mut one = board.peer(1, "one", board.transport());
    one.set_peer(2, "talker");
    let (mut stream, _) = greet(board.dial_as("talker", 0, "one"), &hello("talker", "one"));
    one.wait_for_hint(Hint::Reconnected(2));
    board.lines.lock().remove("talker");
    let mut talk_until = |warning| {
        wait_until(warning, || {
            let report = frame(&[4, 0]);
            stream.write_all(&report).unwrap();
            warnings_with(warning) > 0
        })
    };
    talk_until("cannot reach talker");
    // This outage begins a second later, so by its end, the first one has lasted long enough too.
    one.dial(3, "nobody");
    talk_until("stopped dialing nobody");
    assert_eq!(warnings_with("stopped dialing talker"), 0);
    drop(stream);
    wait_for_warning("stopped dialing talker");
}

#[test]
fn an_accepted_stream_does_not_keep_its_network_open() {
    let transport = Switchboard::default().transport();
    let network = TcpNetwork::bind_with(identity(1), "one", transport).unwrap();
    let [dialed, accepted] = socket_pair().unwrap();
    let same_socket = accepted.try_clone().unwrap();
    network.accept(accepted).unwrap();
    drop(network);
    dialed.set_nonblocking(false).unwrap();
    // Our clone keeps the socket open, so only a shutdown ends this wait.
    wait_until_closed(&dialed);
    drop(same_socket);
}

#[test]
fn an_own_address_that_no_peer_would_learn_is_refused() {
    for address in ["", "two words", "0.0.0.0:7000", &"long".repeat(100)] {
        let opened =
            TcpNetwork::bind_with(identity(1), address, Switchboard::default().transport());
        assert_eq!(opened.unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}

#[test]
fn with_rare_heartbeats_a_silent_host_is_noticed_without_an_election_timeout() {
    let disks = Disks::new(2, 0);
    let board = Switchboard::default();
    let is_silent = Arc::new(AtomicBool::new(false));
    let swallow = Arc::new({
        let is_silent = is_silent.clone();
        move |_, bytes: &mut Vec<u8>| bytes.retain(|_| !is_silent.load(SeqCst))
    });
    let hosts = [(1, "one", board.filtering("two", swallow)), (2, "two", board.transport())].map(
        |(id, name, transport)| Host::open_with(disks.dir(id), CLUSTER, name, transport).unwrap(),
    );
    let _plugs = hosts.each_ref().map(|host| board.plug(host));
    let mut config = Config::new(["one"]).bootstrapping().for_many_groups();
    let leader = hosts[0].start("main", config.clone(), Sum::default()).unwrap();
    config.election_timeout_range = (100 * DEADLINE, 100 * DEADLINE);
    let follower = hosts[1].start("main", config, Sum::default()).unwrap();
    insist(|| leader.add_learner("two").wait());
    insist(|| follower.read_barrier().wait());

    is_silent.store(true, SeqCst);
    wait_until("the suspicion", || follower.leader().is_none());
}
