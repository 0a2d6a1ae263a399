//! Mutual TLS.

use crate::proxy::proxy;
use crate::streams::Switchboard;
use crate::support::*;
use crate::wire::Peer;
use little_raft_cluster::Host;
use little_raft_cluster::endpoint::TcpNetwork;
use little_raft_cluster::transport::{Tls, Transport};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, NamedGroup};
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

const NAME: &str = "little-raft-node";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn over_tcp(tls: Tls) -> Transport {
    Transport::tcp().with_tls(tls)
}

fn peer_with(id: usize, tls: Tls) -> Peer {
    Peer::on(TcpNetwork::bind_with(identity(id), "127.0.0.1:0", over_tcp(tls)).unwrap(), "test")
}

struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let authority = Authority { issuer, dir: TempDir::new().unwrap() };
        fs::write(authority.path("ca"), authority.issuer.pem()).unwrap();
        authority
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a certificate and its key.
    fn sign(&self, name: &str, lifetime: Range<SystemTime>) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([name.to_string()]).unwrap();
        let date = |time: SystemTime| {
            rcgen::date_time_ymd(1970, 1, 1) + time.duration_since(SystemTime::UNIX_EPOCH).unwrap()
        };
        params.not_before = date(lifetime.start);
        params.not_after = date(lifetime.end);
        fs::write(self.path("cert"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(self.path("key"), key.serialize_pem()).unwrap();
    }

    fn open(&self) -> io::Result<Tls> {
        Tls::open(self.path("ca"), self.path("cert"), self.path("key"))
    }

    /// Opens a new certificate, which also trusts the CA of `trusted`.
    fn issue(&self, name: &str, trusted: &Authority) -> io::Result<Tls> {
        fs::write(self.path("ca"), self.issuer.pem() + &trusted.issuer.pem()).unwrap();
        self.sign(name, days(1, 365));
        self.open()
    }

    fn peer(&self, id: usize, trusted: &Authority) -> Peer {
        peer_with(id, self.issue(NAME, trusted).unwrap())
    }

    /// A log line about our certificate.
    fn line(&self, text: &str) -> String {
        format!("{} {text}", self.path("cert").display())
    }
}

/// For a client of our own, which trusts this CA.
fn client_builder(authority: &Authority) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(authority.issuer.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots)
}

/// For a client with the certificate that was signed last.
fn client_config(authority: &Authority) -> Arc<ClientConfig> {
    let chain = vec![CertificateDer::from_pem_file(authority.path("cert")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(authority.path("key")).unwrap();
    Arc::new(client_builder(authority).with_client_auth_cert(chain, key).unwrap())
}

/// Connects to a peer, and waits for it to answer or to hang up.
fn knock(config: Arc<ClientConfig>, peer: &Peer) {
    let client = rustls::ClientConnection::new(config, NAME.try_into().unwrap());
    let mut stream =
        rustls::StreamOwned::new(client.unwrap(), TcpStream::connect(peer.address()).unwrap());
    let _ = stream.write_all(b"LRAFT\n").and_then(|()| stream.read(&mut [0]));
}

/// The warning with which a peer closes a connection.
fn closed_by(peer: &Peer, reason: &str) -> String {
    format!("{} closed a connection from 127.0.0.1: {reason}", peer.address())
}

fn days(past: u32, left: u32) -> Range<SystemTime> {
    SystemTime::now() - past * DAY..SystemTime::now() + left * DAY
}

#[test]
fn a_cluster_works_over_tls_and_nothing_travels_in_the_clear() {
    let authority = Authority::new();
    let mut disks = Disks::new(2, 0);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = seen.clone();
    let tapped =
        proxy(disks.address(2).into(), Arc::new(move |_, bytes| record.lock().extend(&*bytes)));
    disks.config.seeds[1] = tapped;
    let replicas = [1, 2].map(|id| {
        let tls = authority.issue(NAME, &authority).unwrap();
        let transport = Transport::tcp_at(disks.address(id)).with_tls(tls);
        let address = &disks.config.seeds[id - 1];
        let host = Host::open_with(disks.dir(id), CLUSTER, address, transport).unwrap();
        host.start("main", disks.config.clone(), Text::default()).unwrap()
    });
    let text = "secret".repeat(50_000);
    insist(|| replicas[0].submit(text.clone()).wait());
    assert!(replicas[1].read(|read| read.0 == text).wait().unwrap());
    let seen: Vec<u8> = seen.lock().clone();
    assert!(seen.len() > text.len() && !seen.windows(6).any(|bytes| bytes == b"secret"));
}

#[test]
fn peers_without_a_certificate_from_our_ca_are_refused() {
    keep_warnings();
    let authority = Authority::new();
    let mut ours = authority.peer(71, &authority);
    let mut strangers = [Authority::new().peer(72, &authority), Peer::new(73)];
    for stranger in &mut strangers {
        stranger.set_peer(71, ours.address());
        wait_until("a refusal", || {
            stranger.send(71, 0, Vec::new());
            warnings_with(&format!("{} cannot reach {}", stranger.address(), ours.address())) > 0
        });
    }
    assert!(warnings_with(&closed_by(&ours, "")) >= 2);
    assert_eq!(ours.poll().messages, []);
}

#[test]
fn a_certificate_that_our_ca_has_signed_for_another_name_is_refused() {
    keep_warnings();
    let authority = Authority::new();
    let ours = authority.peer(74, &authority);
    assert_eq!(
        authority.issue("client", &authority).unwrap_err().kind(),
        io::ErrorKind::InvalidInput
    );

    knock(client_config(&authority), &ours);
    wait_for_warning(&closed_by(&ours, "the certificate is not valid"));
}

#[test]
fn a_client_without_a_certificate_or_with_an_expired_one_is_refused() {
    keep_warnings();
    let authority = Authority::new();
    let [one, two] = [180, 181].map(|id| authority.peer(id, &authority));
    knock(Arc::new(client_builder(&authority).with_no_client_auth()), &one);
    wait_for_warning(&closed_by(&one, "the TLS handshake has failed"));

    authority.sign(NAME, SystemTime::now() - 2 * DAY..SystemTime::now() - DAY);
    knock(client_config(&authority), &two);
    wait_for_warning(&closed_by(&two, "we refuse the peer's certificate"));
}

#[test]
fn tls_also_guards_the_streams_of_a_program() {
    keep_warnings();
    let authority = Authority::new();
    let board = Switchboard::default();
    let secure = board.transport().with_tls(authority.issue(NAME, &authority).unwrap());
    let mut ours = board.peer(75, "ours", secure.clone());
    let mut friend = board.peer(76, "friend", secure);
    friend.set_peer(75, "ours");
    friend.reach(&mut ours);
    let mut stranger = board.peer(77, "stranger", board.transport());
    stranger.dial(75, "ours");
    wait_for_warning("stranger cannot reach ours");
}

#[test]
fn certificates_are_renewed_without_a_restart_once_their_files_fit_together() {
    keep_warnings();
    let old = Authority::new();
    let mut ours = old.peer(171, &old);
    let friend = Authority::new();
    let replace = |from: &Authority, to: &Authority, file| {
        let time = fs::metadata(to.path("ca")).unwrap().modified().unwrap();
        fs::copy(from.path(file), to.path(file)).unwrap();
        fs::File::options().write(true).open(to.path(file)).unwrap().set_modified(time).unwrap();
    };
    for file in ["ca", "cert", "key"] {
        replace(&old, &friend, file);
    }
    let new = Authority::new();
    let mut renewed = new.peer(172, &new);
    for (id, file, reason) in [(173, "ca", "it was signed"), (174, "cert", "the key")] {
        replace(&new, &old, file);
        wait_for_warning(&format!("{}: {reason}", old.path("cert").display()));
        let mut friend = peer_with(id, friend.open().unwrap());
        friend.set_peer(171, ours.address());
        friend.reach(&mut ours);
    }
    replace(&new, &old, "key");
    renewed.set_peer(171, ours.address());
    renewed.reach(&mut ours);
    ours.reach(&mut renewed);
}

#[test]
fn there_is_a_warning_in_the_last_quarter_of_a_certificate_but_at_most_30_days_early() {
    keep_warnings();
    for (past, left, warnings) in [(70, 20, 1), (65, 25, 0), (900, 29, 1), (900, 35, 0)] {
        let authority = Authority::new();
        authority.sign(NAME, days(past, left));
        let tls = authority.open().unwrap();
        // The watcher looks at the dates of one certificate before it loads the next.
        authority.sign(NAME, days(1, 365));
        wait_until("the renewal", || tls.expires_at() > Some(SystemTime::now() + 300 * DAY));
        let warning = authority.line(&format!("expires in less than {left} days"));
        assert_eq!(warnings_with(&warning), warnings, "after {past} days");
    }
}

#[test]
fn a_certificate_that_expires_in_use_is_reported_and_can_still_be_renewed() {
    keep_warnings();
    let authority = Authority::new();
    let mut tls = None;
    // On a busy machine, the certificate may expire before we have opened it.
    wait_until("a certificate", || {
        authority.sign(NAME, SystemTime::now() - DAY..SystemTime::now() + Duration::from_secs(3));
        tls = authority.open().ok().filter(|tls| tls.expires_at().is_some());
        tls.is_some()
    });
    let mut ours = peer_with(175, tls.unwrap());
    wait_for_warning(&authority.line("has expired"));
    wait_until("a refusal", || authority.open().is_err());
    let mut restarted = authority.peer(176, &authority);
    restarted.set_peer(175, ours.address());
    restarted.reach(&mut ours);
    ours.reach(&mut restarted);
}

#[cfg(unix)]
#[test]
fn a_certificate_file_that_hangs_holds_up_no_connection() {
    let authority = Authority::new();
    let tls = authority.issue(NAME, &authority).unwrap();
    let key = authority.path("key");
    fs::remove_file(&key).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&key).status().unwrap().success());
    // This returns when the watcher has opened the file. It then waits for bytes that never come.
    let _writer = fs::File::options().write(true).open(&key).unwrap();
    let [mut one, mut two] = [177, 178].map(|id| peer_with(id, tls.clone()));
    one.set_peer(178, two.address());
    one.reach(&mut two);
}

#[test]
fn every_connection_gets_a_full_handshake_with_a_post_quantum_key_exchange() {
    let authority = Authority::new();
    let ours = authority.peer(179, &authority);
    let config = client_config(&authority);
    for _ in 0..2 {
        let client = rustls::ClientConnection::new(config.clone(), NAME.try_into().unwrap());
        let mut stream =
            rustls::StreamOwned::new(client.unwrap(), TcpStream::connect(ours.address()).unwrap());
        stream.write_all(b"hello!").unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
        assert_eq!(stream.conn.handshake_kind(), Some(rustls::HandshakeKind::Full));
        let key_exchange = stream.conn.negotiated_key_exchange_group().unwrap();
        assert_eq!(key_exchange.name(), NamedGroup::X25519MLKEM768);
    }
}

#[test]
fn an_ordinary_certificate_must_name_the_host_and_satisfy_the_program() {
    keep_warnings();
    let authority = Authority::new();
    let disks = Disks::new(2, 0);
    let open = |name: &str, is_replica| {
        authority.sign(name, days(1, 365));
        let [ca, certificate, key] = ["ca", "cert", "key"].map(|file| authority.path(file));
        Tls::open_for_hosts(ca, certificate, key, is_replica)
    };
    assert!(open("127.0.0.1", |_| false).is_err());
    let start = |id, tls| {
        let host = Host::open_with(disks.dir(id), CLUSTER, disks.address(id), over_tcp(tls));
        let host = host.unwrap();
        (host.start("main", disks.config.clone(), Sum::default()).unwrap(), host)
    };
    let (one, host) = start(1, open("127.0.0.1", |_| true).unwrap());
    // The first host watches its files, so the second needs a directory of its own.
    let elsewhere = Authority { dir: TempDir::new().unwrap(), ..authority };
    fs::write(elsewhere.path("ca"), elsewhere.issuer.pem()).unwrap();
    let open = |name: &str| {
        elsewhere.sign(name, days(1, 365));
        let [ca, certificate, key] = ["ca", "cert", "key"].map(|file| elsewhere.path(file));
        Tls::open_for_hosts(ca, certificate, key, |_| true).unwrap()
    };
    let two = start(2, open("other.example"));
    wait_for_warning("it is not valid for the name 127.0.0.1");
    drop(two);
    let _two = start(2, open("127.0.0.1"));
    insist(|| one.submit(1).wait());
    let traffic = host.traffic()[disks.address(2)];
    assert!(traffic.sent_bytes > 0 && traffic.received_bytes > 0);
}

#[test]
fn a_renewed_certificate_that_lacks_our_address_is_not_loaded_and_the_health_says_so() {
    let authority = Authority::new();
    let disks = Disks::new(1, 0);
    authority.sign("127.0.0.1", days(1, 365));
    let [ca, certificate, key] = ["ca", "cert", "key"].map(|file| authority.path(file));
    let tls = Tls::open_for_hosts(ca, certificate, key, |_| true).unwrap();
    let host = Host::open_with(disks.dir(1), CLUSTER, disks.address(1), over_tcp(tls.clone()));
    let replica = host.unwrap().start("main", disks.config.clone(), Sum::default()).unwrap();
    let warns = || replica.health().warnings.iter().any(|it| it.contains("for the name 127.0.0.1"));
    let expiry = tls.expires_at();

    authority.sign("other.example", days(1, 500));
    wait_until("the warning", warns);
    assert_eq!(tls.expires_at(), expiry);
    authority.sign("127.0.0.1", days(1, 500));
    wait_until("the renewal", || tls.expires_at() > expiry && !warns());
}
