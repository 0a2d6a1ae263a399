//! Reads and checks the files for TLS.

use super::frame::invalid;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use std::error::Error;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use x509_cert::der::Decode;

/// The name for which a replica's certificate must be valid.
const NAME: &str = "little-raft-node";

/// How we tell the certificate of a replica from the others that the CA has signed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    /// The certificate is valid for [`NAME`].
    Name,
    /// The certificate is valid for the host that we have dialed, and the program's function
    /// accepts it.
    Host(fn(&[u8]) -> bool),
}

#[derive(Debug)]
pub(super) struct Paths {
    pub(super) ca: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

/// What the three files hold. Neither list is empty.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) authorities: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

/// What new connections use.
#[derive(Debug)]
pub(super) struct Credentials {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// The lifetime of the certificate in our chain that expires first.
    pub(super) lifetime: Option<Range<SystemTime>>,
    chain: Vec<CertificateDer<'static>>,
    of_servers: Arc<WebPkiServerVerifier>,
}

impl Credentials {
    /// Says why a peer that dials us at `address` would refuse our certificate.
    pub(super) fn check_at(&self, address: &str, rule: Rule) -> Result<(), String> {
        let name = rule.name_at(address).map_err(|error| error.to_string())?;
        let Credentials { chain, of_servers, .. } = self;
        let result =
            of_servers.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now());
        result.map(drop).map_err(explain)
    }
}

impl Paths {
    pub(super) fn read(&self) -> io::Result<Content> {
        Ok(Content {
            authorities: read_all(&self.ca)?,
            chain: read_all(&self.certificate)?,
            key: read_all(&self.key)?.remove(0),
        })
    }

    /// Fails unless a peer with the same CA would accept us. The files are replaced one after the
    /// other, so they may not belong together at the moment.
    pub(super) fn verify(&self, content: &Content, rule: Rule) -> io::Result<Credentials> {
        let mut roots = RootCertStore::empty();
        for authority in &content.authorities {
            roots
                .add(authority.clone())
                .map_err(|_| unusable(&self.ca, "the file contains a damaged certificate"))?;
        }
        credentials(content, Arc::new(roots), rule)
            .map_err(|error| unusable(&self.certificate, error))
    }
}

fn credentials(
    Content { authorities, chain, key }: &Content, roots: Arc<RootCertStore>, rule: Rule,
) -> Result<Credentials, Box<dyn Error>> {
    rule.check(chain)?;
    let provider = Arc::new(default_provider());
    let of_clients =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
    let of_servers =
        WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
    let now = UnixTime::now();
    of_clients.verify_client_cert(&chain[0], &chain[1..], now).map_err(explain)?;
    if let Rule::Name = rule {
        of_servers
            .verify_server_cert(&chain[0], &chain[1..], &name(), &[], now)
            .map_err(explain)?;
    }

    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(of_clients)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(explain)?;
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(of_servers.clone())
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    // Our connections are few and last long, so each can afford to check the certificates in full.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    client.resumption = Resumption::disabled();

    // The dates of a CA are never checked. And the chain has just passed, so it does not depend on
    // any certificate that has expired.
    let intermediates = chain[1..].iter().filter(|it| !authorities.contains(it));
    let lifetimes = intermediates
        .chain(&chain[..1])
        .filter_map(lifetime_of)
        .filter(|it| it.end >= SystemTime::now());
    let lifetime = lifetimes.min_by_key(|lifetime| lifetime.end);
    Ok(Credentials {
        client: Arc::new(client),
        server: Arc::new(server),
        lifetime,
        chain: chain.clone(),
        of_servers,
    })
}

fn name() -> ServerName<'static> {
    ServerName::try_from(NAME).expect("the constant is a DNS name")
}

impl Rule {
    /// The name that we expect in the certificate of the peer at `address`.
    pub(super) fn name_at(self, address: &str) -> io::Result<ServerName<'static>> {
        let Rule::Host(_) = self else { return Ok(name()) };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        ServerName::try_from(host.trim_matches(['[', ']']).to_string()).map_err(io::Error::other)
    }

    pub(super) fn check(self, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        match self {
            Rule::Name => check_name(chain),
            Rule::Host(is_replica) if chain.first().is_some_and(|own| is_replica(own)) => Ok(()),
            Rule::Host(_) => {
                Err(invalid("the certificate was not issued to a server of the cluster"))
            }
        }
    }
}

fn check_name(chain: &[CertificateDer<'_>]) -> io::Result<()> {
    let certificate = chain.first().and_then(|first| ParsedCertificate::try_from(first).ok());
    if certificate.is_some_and(|certificate| verify_server_name(&certificate, &name()).is_ok()) {
        return Ok(());
    }
    Err(invalid(format!("the certificate is not valid for the DNS name {NAME}")))
}

/// `None` if we cannot parse the certificate. We only need the dates for a warning, so a parse
/// error is no reason to refuse a certificate that rustls accepts.
fn lifetime_of(certificate: &CertificateDer<'_>) -> Option<Range<SystemTime>> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let validity = certificate.tbs_certificate().validity();
    let start = SystemTime::UNIX_EPOCH.checked_add(validity.not_before.to_unix_duration())?;
    let end = SystemTime::UNIX_EPOCH.checked_add(validity.not_after.to_unix_duration())?;
    Some(start..end)
}

/// Says in plain words what is wrong with a certificate. The messages of rustls contain the current
/// time, so the logger would not recognize that they repeat.
pub(super) fn explain(error: rustls::Error) -> String {
    use CertificateError::{BadSignature, ExpiredContext, UnknownIssuer};
    use CertificateError::{NotValidForNameContext, NotValidYetContext};
    use rustls::Error::{InconsistentKeys, InvalidCertificate};
    let text = match error {
        InvalidCertificate(ExpiredContext { .. }) => "it has expired: renew it",
        InvalidCertificate(NotValidYetContext { .. }) => "it is not valid yet: check the clocks",
        // We get `BadSignature` if the other CA happens to have the same name.
        InvalidCertificate(UnknownIssuer | BadSignature) => {
            "it was signed by another CA, or comes without its intermediate certificates"
        }
        InvalidCertificate(NotValidForNameContext { expected, .. }) => {
            return format!("it is not valid for the name {}", expected.to_str());
        }
        InconsistentKeys(_) => "the key belongs to another certificate",
        other => return other.to_string(),
    };
    text.into()
}

/// Reads all items of one kind from a PEM file, of which there must be at least one.
fn read_all<T: PemObject>(path: &Path) -> io::Result<Vec<T>> {
    match T::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<T>, _>>) {
        Ok(items) if !items.is_empty() => Ok(items),
        Err(pem::Error::Io(error)) => Err(unusable(path, error)),
        _ => {
            Err(unusable(path, "it is incomplete, or not the kind of PEM file that belongs there"))
        }
    }
}

pub(super) fn unusable(path: &Path, reason: impl Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("cannot use {}: {reason}", path.display()))
}
