//! Mutual TLS.

use crate::proxy::proxy;
use crate::support::*;
use crate::wire::Peer;
use little_raft_cluster::{Host, TcpNetwork, Tls};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;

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

    /// Writes a certificate and its key, and opens them. They trust the CA of `trusted`.
    fn issue(&self, name: &str, trusted: &Authority) -> io::Result<Tls> {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_string()]).unwrap();
        fs::write(self.path("cert"), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(self.path("key"), key.serialize_pem()).unwrap();
        Tls::open(trusted.path("ca"), self.path("cert"), self.path("key"))
    }

    fn peer(&self, id: usize, trusted: &Authority) -> Peer {
        let tls = self.issue("little-raft-node", trusted).unwrap();
        Peer::on(TcpNetwork::bind_with_tls(identity(id), "127.0.0.1:0", tls).unwrap(), "test")
    }
}

#[test]
fn a_cluster_works_over_tls_and_nothing_travels_in_the_clear() {
    let authority = Authority::new();
    let disks = Disks::new(2, 0);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = seen.clone();
    let tapped =
        proxy(disks.addresses[&2].clone(), Arc::new(move |_, bytes| record.lock().extend(&*bytes)));
    let replicas = [1, 2].map(|id| {
        let tls = authority.issue("little-raft-node", &authority).unwrap();
        let host = Host::open_with_tls(disks.dir(id), [(id, &disks.addresses[&id])], tls).unwrap();
        if id == 1 {
            host.network().set_peer(2, &tapped);
        }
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
    for (id, stranger) in (72..).zip(&mut strangers) {
        stranger.network.set_peer(71, ours.address());
        wait_until("a refusal", || {
            stranger.send(71, 0, Vec::new());
            warnings_with(&format!("replica {id} cannot reach 71")) > 0
        });
    }
    assert!(warnings_with("replica 71 closed a connection") >= 2);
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

    let mut roots = rustls::RootCertStore::empty();
    roots.add(authority.issuer.der().clone()).unwrap();
    let chain = vec![CertificateDer::from_pem_file(authority.path("cert")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(authority.path("key")).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = Arc::new(config.with_client_auth_cert(chain, key).unwrap());
    let client = rustls::ClientConnection::new(config, "little-raft-node".try_into().unwrap());
    let mut stream =
        rustls::StreamOwned::new(client.unwrap(), TcpStream::connect(ours.address()).unwrap());
    let _ = stream.write_all(b"LRAFT\n").and_then(|()| stream.read(&mut [0]));
    wait_for_warning("replica 74 closed a connection from 127.0.0.1: the certificate is not valid");
}
