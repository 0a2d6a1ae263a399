//! Nobody gets in without a credential.

use crate::operator::*;
use crate::proxy::proxy;
use crate::streams::Switchboard;
use crate::support::*;
use crate::wire::Peer;
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Error, Host};
use parking_lot::Mutex;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::{env, fs, thread};
use test_support::free_address;

const OLD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210fedcba9876543210fedcba9876543210";

fn boot(disks: &Disks, id: usize, secrets: &str) -> Replica {
    let transport = Transport::tcp().with_secret(secrets).unwrap();
    let host = Host::open_with(disks.dir(id), CLUSTER, disks.address(id), transport).unwrap();
    run(&host, "main", &disks.config)
}

fn wait_until_shown(replica: &Replica, text: &str) {
    wait_until(text, || replica.health().warnings.iter().any(|it| it.contains(text)));
}

fn open(address: &str, transport: Transport) -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    Host::open_with(&dir, CLUSTER, address, transport).map(drop)
}

#[test]
fn beyond_loopback_a_host_only_starts_with_a_secret() {
    let custom = || Transport::custom(|_| Err::<TcpStream, _>(ErrorKind::Unsupported.into()));
    for transport in [Transport::tcp_at("0.0.0.0:0"), custom()] {
        let error = open("db-1:7000", transport.clone()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("openssl rand -hex 32"), "{error}");
        assert!(TcpNetwork::bind_with(identity(1), "db-1:7000", transport.clone()).is_err());
        for secrets in [OLD, "none"] {
            open("db-1:7000", transport.clone().with_secret(secrets).unwrap()).unwrap();
        }
    }
    open("db-1:7000", Transport::tcp_at("127.0.0.1:0")).unwrap();
    for address in ["127.0.0.1:7000", "[::1]:7000", "LOCALHOST:7000"] {
        open(address, custom()).unwrap();
    }
    assert!(!format!("{:?}", custom().with_secret(OLD)).contains("35"));
}

#[test]
#[ignore = "the next test runs it"]
fn host_with_the_environment_of_its_parent() {
    let transport = Transport::tcp_at("0.0.0.0:0");
    println!("{:?}", open("db-1:7000", transport).map_err(|error| error.to_string()));
}

#[test]
fn the_secret_can_come_from_the_environment_and_no_error_repeats_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{NEW}\r\n{OLD}\r\n")).unwrap();
    let path = file.path().to_str().unwrap();
    let cases: [(&[(&str, &str)], &str); 7] = [
        (&[("RAFT_SECRET", OLD)], "Ok(())"),
        (&[("RAFT_SECRET", ""), ("RAFT_SECRET_FILE", path)], "Ok(())"),
        (&[("RAFT_SECRET", "")], "needs TLS or a shared secret"),
        (&[("RAFT_SECRET", &OLD[..60])], "64 hexadecimal digits"),
        (&[("RAFT_SECRET_FILE", OLD)], "cannot use RAFT_SECRET_FILE"),
        (&[("RAFT_SECRET_FILE", "/dev/zero")], "more than 4096 bytes"),
        (&[("RAFT_SECRET", OLD), ("RAFT_SECRET_FILE", path)], "not both"),
    ];
    for (variables, expected) in cases {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--ignored", "--nocapture", "host_with_the_environment_of_its_parent"]);
        let output = child.envs(variables.iter().copied()).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(expected) && !text.contains(&OLD[..16]), "{text}");
    }
}

#[test]
fn a_copy_of_the_program_gets_nothing_without_the_secret_and_both_sides_say_why() {
    let mut disks = Disks::new(2, 2);
    disks.config = disks.config.replacing();
    let members = [1, 2].map(|id| boot(&disks, id, OLD));
    write(&members[0], 0..5);

    let without = boot(&disks, 3, "none");
    let reason = format!("{} has dialed without a secret", without.address());
    wait_until_shown(&members[0], &reason);
    wait_until_shown(&without, &reason);
    let wrong = boot(&disks, 4, NEW);
    wait_until_shown(&members[0], "from 127.0.0.1: the peer has a secret that we lack");
    wait_until_shown(&wrong, "the peer does not share our secret");
    for stranger in [without, wrong] {
        assert!(matches!(stranger.read_stale(|_| ()), Err(Error::NotMember(_))));
    }
    assert_eq!(members[0].members().len(), 2);
    assert_has(&boot(&disks, 3, OLD), 0..5);
}

#[test]
fn a_running_cluster_gets_a_secret_and_then_another_one() {
    keep_warnings();
    let disks = Disks::new(3, 0);
    let mut replicas = Vec::from_iter((1..=3).map(|id| boot(&disks, id, "none")));
    let mut written = 0;
    for secrets in [&format!("{OLD},none"), OLD, &format!("{NEW},{OLD}"), NEW] {
        for id in 1..=3 {
            drop(replicas.remove(0));
            replicas.push(boot(&disks, id, secrets));
            write(&replicas[2], written..written + 1);
            written += 1;
            replicas.iter().for_each(|replica| assert_has(replica, 0..written));
        }
    }
    for address in disks.addresses.values() {
        assert_eq!(warnings_with(&format!("host {address} closed a connection")), 0);
    }
}

#[test]
fn a_peer_that_hangs_up_is_not_said_to_lack_the_secret() {
    keep_warnings();
    let disks = Disks::new(2, 0);
    let dying = TcpListener::bind(disks.address(2)).unwrap();
    thread::spawn(move || {
        for mut stream in dying.incoming().flatten() {
            let _ = stream.read(&mut [0; 100]);
        }
    });
    let _replica = boot(&disks, 1, OLD);
    let peer = disks.address(2);
    wait_for_warning(&format!("cannot reach {peer}: the peer hung up"));
    assert_eq!(warnings_with(&format!("{peer}: the peer does not share")), 0);
}

#[test]
fn a_host_beyond_loopback_warns_while_it_accepts_none_beside_a_secret() {
    let both = &format!("{OLD},none")[..];
    for (listen_at, secrets, warns) in [
        ("0.0.0.0:0", both, true),
        ("0.0.0.0:0", OLD, false),
        ("0.0.0.0:0", "none", false),
        ("127.0.0.1:0", both, false),
    ] {
        let disks = Disks::new(1, 0);
        let transport = Transport::tcp_at(listen_at).with_secret(secrets).unwrap();
        let host = Host::open_with(disks.dir(1), CLUSTER, disks.address(1), transport).unwrap();
        let health = run(&host, "main", &disks.config).health();
        assert_eq!(health.is_secret_optional, warns);
        assert_eq!(health.warnings.iter().any(|it| it.contains("RAFT_SECRET")), warns);
    }
}

#[test]
fn nothing_crosses_the_network_in_clear() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = seen.clone();
    let port = free_address();
    let address = proxy(port.clone(), Arc::new(move |_, bytes| record.lock().extend(&*bytes)));
    let bind = |id, address: &str, transport: Transport| {
        let transport = transport.with_secret(OLD).unwrap();
        Peer::on(TcpNetwork::bind_with(identity(id), address, transport).unwrap(), "confidential")
    };
    let mut first = bind(1, "127.0.0.1:0", Transport::tcp());
    let mut second = bind(2, &address, Transport::tcp_at(port));
    first.set_peer(2, address);
    first.reach(&mut second);
    let seen: &[u8] = &seen.lock();
    assert!(seen.starts_with(b"LRAFTs"));
    assert!(!String::from_utf8_lossy(seen).contains("confidential"));
}

#[test]
fn a_secret_also_works_on_streams_of_your_own() {
    let board = Switchboard::default();
    let [mut first, mut second] = [(1, "one"), (2, "two")]
        .map(|(id, name)| board.peer(id, name, board.transport().with_secret(OLD).unwrap()));
    first.set_peer(2, "two");
    first.reach(&mut second);
    second.reach(&mut first);
}

#[test]
fn connections_that_never_finish_their_handshake_keep_no_member_out() {
    let disks = Disks::new(2, 0);
    let first = boot(&disks, 1, OLD);
    let idle = Vec::from_iter((0..100).map(|_| TcpStream::connect(first.address()).unwrap()));
    for mut stream in &idle {
        let _ = stream.write_all(b"LRAFTs");
    }
    let second = boot(&disks, 2, OLD);
    write(&second, 0..5);
    assert_has(&first, 0..5);
}
