//! Encrypted connections, and everything that can be wrong with certificates.

#![allow(missing_docs, unreachable_pub)]

#[path = "node/support/mod.rs"]
mod support;

use little_raft_node::{Client, Connect, Error, ErrorKind, Node, NodeBuilder, NodeID, Tls};
use metrics_exporter_prometheus::PrometheusBuilder;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::Acceptor;
use rustls::{ClientConfig, ClientConnection, NamedGroup, RootCertStore, StreamOwned};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use support::{Tickets, TicketsClient, keep_warnings, wait_for, warning_with};
use test_support::free_address;

/// A CA, and the files with the certificates that it has signed.
struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: tempfile::TempDir,
}

impl Ca {
    fn new() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("ca.pem"), issuer.pem()).unwrap();
        Ca { issuer, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a certificate and its key.
    fn sign(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let names = if name == "node" { vec!["little-raft-node".into()] } else { Vec::new() };
        let mut params = CertificateParams::new(names).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(self.path(&format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn open(&self, name: &str) -> Result<Tls, Error> {
        let certificate = self.path(&format!("{name}.pem"));
        Tls::open(self.path("ca.pem"), certificate, self.path(&format!("{name}.key")))
    }

    fn tls(&self, name: &str) -> Tls {
        self.sign(name, |_| {});
        self.open(name).unwrap()
    }
}

struct Nodes {
    directory: tempfile::TempDir,
    addresses: BTreeMap<u64, String>,
    nodes: Vec<Node<Tickets>>,
}

impl Nodes {
    fn start(change: impl Fn(NodeBuilder<Tickets>) -> NodeBuilder<Tickets>) -> Nodes {
        let directory = tempfile::tempdir().unwrap();
        let addresses: BTreeMap<_, _> = (1..=3).map(|id| (id, free_address())).collect();
        let mut nodes = Vec::new();
        for id in 1..=3 {
            let node = Node::open(directory.path().join(id.to_string()));
            nodes.push(change(node.member(id, addresses.clone()).bootstrap()).start().unwrap());
        }
        Nodes { directory, addresses, nodes }
    }

    /// Why a client cannot call anything.
    fn refusal(&self, client: impl Fn([String; 1]) -> Client) -> String {
        let client = client([self.addresses[&1].clone()]);
        let client = client.with_timeout(Duration::from_secs(2));
        TicketsClient::with(client).draw("a").wait().unwrap_err().to_string()
    }
}

#[test]
fn nodes_and_clients_with_certificates_work_together() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let client = ca.tls("client");
    let client = Client::connect_encrypted(client, nodes.addresses.values().cloned());
    let tickets = TicketsClient::with(client).with_timeout(Duration::from_secs(60));
    // Many bytes in both directions, and many calls at once.
    let owner = "x".repeat(3_000_000);
    assert_eq!(tickets.draw(&owner).wait(), Ok(1));
    assert_eq!(tickets.owner(1).wait(), Ok(Some(owner)));
    let calls: Vec<_> = (0..500).map(|_| tickets.draw("a")).collect();
    for (index, call) in calls.iter().enumerate() {
        assert_eq!(call.wait(), Ok(index as u64 + 2));
    }
    assert_eq!(nodes.nodes[1].client().count().wait(), Ok(501));
    assert_eq!(tickets.client().status().wait().unwrap().nodes.len(), 3);
    tickets.client().backup(nodes.directory.path().join("backup")).wait().unwrap();
}

#[test]
fn a_client_without_a_good_certificate_gets_the_reason() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let none = nodes.refusal(Client::connect);
    assert!(none.contains("the node uses TLS"), "{none}");
    let foreign = Ca::new().tls("client");
    let foreign = nodes.refusal(|address| Client::connect_encrypted(foreign.clone(), address));
    assert!(foreign.contains("signed by another CA"), "{foreign}");
    // A client with a good certificate still works.
    let client = ca.tls("client");
    let client = Client::connect_encrypted(client, nodes.addresses.values().cloned());
    assert_eq!(TicketsClient::with(client).draw("a").wait(), Ok(1));
}

#[test]
fn certificates_can_be_renewed_without_a_restart() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let successor = Ca::new();
    let client = successor.tls("client");
    let client = |address| Client::connect_encrypted(client.clone(), address);
    let refusal = nodes.refusal(client);
    assert!(refusal.contains("signed by another CA"), "{refusal}");
    // The files change one after the other. A certificate without its key is not used.
    successor.sign("node", |_| {});
    for file in ["ca.pem", "node.pem", "node.key"] {
        let old = Client::connect_encrypted(tls.clone(), nodes.addresses.values().cloned());
        TicketsClient::with(old).draw("old").wait().unwrap();
        fs::copy(successor.path(file), ca.path(file)).unwrap();
    }
    let new = TicketsClient::with(client([nodes.addresses[&1].clone()]));
    assert_eq!(new.draw("new").wait(), Ok(4));
}

#[cfg(unix)]
#[test]
fn a_certificate_file_that_hangs_holds_up_no_connection() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let client = ca.tls("client");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let key = ca.path("node.key");
    fs::remove_file(&key).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&key).status().unwrap().success());
    // This returns when a node has opened the file. It then waits for bytes that never come.
    let _writer = fs::File::options().write(true).open(&key).unwrap();
    let client = Client::connect_encrypted(client, nodes.addresses.values().cloned());
    let tickets = TicketsClient::with(client).with_timeout(Duration::from_secs(60));
    assert_eq!(tickets.draw("a").wait(), Ok(1));
}

/// An encrypted connection to a node, with any certificate or none.
fn connect(
    nodes: &Nodes, ca: &Ca, certificate: Option<&str>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.path("ca.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(provider);
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots);
    let config = match certificate {
        None => config.with_no_client_auth(),
        Some(name) => {
            let certificate = ca.path(&format!("{name}.pem"));
            let chain = vec![CertificateDer::from_pem_file(certificate).unwrap()];
            let key = PrivateKeyDer::from_pem_file(ca.path(&format!("{name}.key"))).unwrap();
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let name = ServerName::try_from("little-raft-node").unwrap();
    let session = ClientConnection::new(Arc::new(config), name).unwrap();
    let socket = TcpStream::connect(&nodes.addresses[&1]).unwrap();
    StreamOwned::new(session, socket)
}

#[test]
fn a_node_accepts_no_client_without_a_valid_certificate() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let error = |certificate| {
        let mut stream = connect(&nodes, &ca, certificate);
        stream.read(&mut [0]).unwrap_err().to_string()
    };
    let none = error(None);
    assert!(none.contains("CertificateRequired"), "{none}");
    ca.sign("old", |params| {
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
    });
    let old = error(Some("old"));
    assert!(old.contains("CertificateExpired"), "{old}");
}

#[test]
fn nodes_agree_on_keys_that_a_quantum_computer_cannot_find() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let mut accepted = connect(&nodes, &ca, Some("node"));
    accepted.conn.complete_io(&mut accepted.sock).unwrap();
    let group = accepted.conn.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);

    // What a node asks for when it opens a connection itself.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [(1, listener.local_addr().unwrap().to_string()), (3, free_address())];
    let node = Node::<Tickets>::open(nodes.directory.path().join("other"))
        .member(3, addresses)
        .bootstrap();
    let _node = node.tls(tls).start().unwrap();
    let mut socket = listener.accept().unwrap().0;
    let mut acceptor = Acceptor::default();
    let opened = loop {
        acceptor.read_tls(&mut socket).unwrap();
        if let Some(opened) = acceptor.accept().ok().unwrap() {
            break opened;
        }
    };
    let wanted = opened.client_hello().named_groups().unwrap()[0];
    assert_eq!(wanted, NamedGroup::X25519MLKEM768);
}

#[test]
fn a_client_cannot_pretend_to_be_a_node() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    // Records the handshake that a node sends to another one.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [(1, listener.local_addr().unwrap().to_string()), (3, free_address())];
    let directory = tempfile::tempdir().unwrap();
    let node =
        Node::<Tickets>::open(directory.path()).member(3, addresses).bootstrap().start().unwrap();
    let mut handshake = vec![0; 64 << 10];
    let length = listener.accept().unwrap().0.read(&mut handshake).unwrap();
    drop(node);

    ca.sign("client", |_| {});
    for (certificate, is_answered) in [("client", false), ("node", true)] {
        let mut stream = connect(&nodes, &ca, Some(certificate));
        stream.write_all(&handshake[..length]).unwrap();
        let answer = stream.read(&mut [0]);
        assert_eq!(matches!(answer, Ok(1)), is_answered, "{certificate}: {answer:?}");
    }
}

#[test]
fn a_client_with_tls_gets_the_reason_if_a_node_has_none() {
    let nodes = Nodes::start(|node| node);
    let client = Ca::new().tls("client");
    let refusal = nodes.refusal(|address| Client::connect_encrypted(client.clone(), address));
    assert!(refusal.contains("does it use TLS?"), "{refusal}");
}

#[test]
fn files_that_cannot_be_used_are_refused_with_the_reason() {
    let ca = Ca::new();
    ca.sign("old", |params| {
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
    });
    let error = |tls: Result<Tls, Error>| tls.unwrap_err().to_string();
    assert!(error(ca.open("old")).contains("it has expired"));
    ca.sign("new", |params| params.not_before = date_time_ymd(3000, 1, 1));
    assert!(error(ca.open("new")).contains("do the clocks agree"));
    assert!(error(ca.open("missing")).contains("cannot read"));
    assert_eq!(ca.open("old").unwrap_err().kind(), ErrorKind::InvalidConfig);
    assert_eq!(ca.open("missing").unwrap_err().kind(), ErrorKind::Io(std::io::ErrorKind::NotFound));

    ca.sign("client", |_| {});
    let ca_file = ca.path("ca.pem");
    let certificate = ca.path("client.pem");
    let other_key = error(Tls::open(&ca_file, &certificate, ca.path("old.key")));
    assert!(other_key.contains("does not belong to"), "{other_key}");
    let no_key = error(Tls::open(&ca_file, &certificate, &certificate));
    assert!(no_key.contains("has no private key"), "{no_key}");
    let other = Ca::new();
    let other = error(Tls::open(other.path("ca.pem"), &certificate, ca.path("client.key")));
    assert!(other.contains("signed by another CA"), "{other}");

    let client = ca.open("client").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let node = Node::<Tickets>::open(directory.path()).member(1, [(1, free_address())]).bootstrap();
    let error = node.tls(client).start().err().unwrap();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.to_string().contains("little-raft-node"), "{error}");
}

#[test]
fn a_node_says_when_its_certificate_expires() {
    const DAY: u64 = 24 * 3600;
    keep_warnings();
    let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
    let ca = Ca::new();
    for (seconds, warning) in [
        (31 * DAY, None),
        (29 * DAY, Some("in less than 29 days")),
        (DAY / 2, Some("expires in less than a day")),
        (3, Some("has expired, so")),
    ] {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let end = date_time_ymd(1970, 1, 1) + since + Duration::from_secs(seconds);
        // The earliest date in the chain counts, except that of a leftover that has already expired.
        // In the first round, that date is on another certificate than the node's own.
        let [first, last] = if warning.is_some() { ["node", "issuer"] } else { ["issuer", "node"] };
        ca.sign(first, |params| params.not_after = end);
        ca.sign(last, |_| {});
        ca.sign("leftover", |params| params.not_after = date_time_ymd(2002, 1, 1));
        let read = |name| fs::read_to_string(ca.path(name)).unwrap();
        let chain = ["node.pem", "issuer.pem", "leftover.pem"].map(read);
        fs::write(ca.path("node.pem"), chain.concat()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        // The nodes of other tests have other ids.
        let node =
            Node::<Tickets>::open(directory.path()).member(9, [(9, free_address())]).bootstrap();
        let _node = node.tls(ca.open("node").unwrap()).start().unwrap();
        wait_for("the metric", || {
            let text = prometheus.render();
            let name = "little_raft_certificate_seconds_left{cluster=\"little-raft\",node=\"9\"} ";
            let left: u64 = text.lines().find_map(|line| line.strip_prefix(name))?.parse().ok()?;
            (left.abs_diff(seconds) < 100).then_some(())
        });
        if let Some(warning) = warning {
            wait_for(warning, || warning_with(warning));
        }
    }
    assert_eq!(warning_with("in less than 31 days"), None);
}

#[test]
fn the_certificates_of_the_guide_work() {
    let version = Command::new("openssl").arg("version").output();
    if !version.is_ok_and(|output| output.stdout.starts_with(b"OpenSSL 3")) {
        return test_support::skip("OpenSSL 3 is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    let blocks = include_str!("../docs/security.md").split("```");
    for arguments in blocks.filter_map(|block| block.strip_prefix("text\n$ openssl")) {
        let command = format!("openssl{arguments}");
        let output = Command::new("sh").args(["-c", &command]).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }
    let path = |name: &str| dir.path().join(name);
    let tls = |name| {
        Tls::open(path("ca.pem"), path(&format!("{name}.pem")), path(&format!("{name}.key")))
    };
    let builder = Node::<Tickets>::open(path("data")).member(1, [(1, free_address())]).bootstrap();
    let node = builder.tls(tls("node").unwrap()).start().unwrap();
    let client = Client::connect_encrypted(tls("worker").unwrap(), [node.address()]);
    assert_eq!(TicketsClient::with(client).draw("a").wait(), Ok(1));
}

/// Writes an ordinary server certificate, and opens it with the rule that only those of the
/// organization `nodes` belong to nodes. Its holder applies no such rule if it is not one of them.
fn for_host(ca: &Ca, host: &str, organization: &str) -> Tls {
    let name = format!("{host}-{organization}");
    ca.sign(&name, |params| {
        *params = CertificateParams::new([host.to_string()]).unwrap();
        params.distinguished_name.push(DnType::OrganizationName, organization);
    });
    let is_node: fn(&[u8]) -> bool = match organization {
        "nodes" => |certificate| certificate.windows(5).any(|bytes| bytes == b"nodes"),
        _ => |_| true,
    };
    let [ca, certificate, key] =
        ["ca.pem", &format!("{name}.pem"), &format!("{name}.key")].map(|file| ca.path(file));
    Tls::open_for_hosts(ca, certificate, key, is_node).unwrap()
}

#[test]
fn nodes_can_be_known_by_their_hosts_and_a_rule() {
    let ca = Ca::new();
    let tls = for_host(&ca, "127.0.0.1", "nodes");
    let nodes = Nodes::start(|node| node.tls(tls.clone()));
    let own = nodes.nodes[0].client().with_timeout(Duration::from_secs(60));
    assert_eq!(own.draw("a").wait(), Ok(1));
    let add = |id, tls, timeout| {
        let address = free_address();
        let node = Node::<Tickets>::open(nodes.directory.path().join(format!("{id}")));
        let _node = node.member(id, [(id, &address)]).tls(tls).start().unwrap();
        own.client().with_timeout(Duration::from_secs(timeout)).add_learner(id, address).wait()
    };
    assert!(add(4, for_host(&ca, "elsewhere.example", "nodes"), 3).is_err());
    assert!(add(5, for_host(&ca, "127.0.0.1", "guests"), 3).is_err());
    assert_eq!(add(6, tls, 60), Ok(()));
}

#[test]
fn a_node_for_its_own_clients_refuses_others_whatever_their_certificate() {
    let ca = Ca::new();
    let tls = ca.tls("node");
    let nodes = Nodes::start(|node| node.tls(tls.clone()).only_own_clients());
    let own = nodes.nodes[0].client().with_timeout(Duration::from_secs(60));
    assert_eq!(own.draw("a").wait(), Ok(1));
    assert_eq!(own.client().status_of(2).wait().map(|status| status.id), Ok(NodeID(2)));
    for certificate in [ca.tls("client"), tls] {
        nodes.refusal(|address| Client::connect_encrypted(certificate.clone(), address));
    }
    assert_eq!(own.count().wait(), Ok(1));
}
