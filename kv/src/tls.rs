//! The certificates of a node. When their files change, new connections use the new ones.

use crate::config::Tls;
use crate::lock;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

const DAY: Duration = Duration::from_secs(86_400);
/// The log announces an expiry this long before it.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);

/// The certificates of a node.
pub(crate) struct Certificates {
    files: Tls,
    loaded: Mutex<Arc<Loaded>>,
    warned: Mutex<Warned>,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
struct Pem {
    ca: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

struct Loaded {
    pem: Pem,
    for_clients: TlsAcceptor,
    for_peers: TlsAcceptor,
    /// When the certificate expires, or its CA.
    expires_at: SystemTime,
}

/// What the log has said already.
#[derive(Default)]
struct Warned {
    of_files: Option<String>,
    of_expiry_at: Option<Instant>,
}

/// What a certificate says about its holder.
pub(crate) struct Subject {
    pub(crate) common_name: Option<String>,
    pub(crate) expires_at: SystemTime,
    /// The CA issued it for a server: it says so, and names a host. Only such a certificate opens the
    /// port for nodes. One that names no usage at all does not count, although TLS would let a server
    /// use it, because that is how `openssl` makes the certificates of users by default.
    pub(crate) is_node: bool,
}

impl Subject {
    fn read(certificate: &CertificateDer<'_>) -> io::Result<Subject> {
        let parsed = x509_cert::Certificate::from_der(certificate).map_err(io::Error::other)?;
        let fields = parsed.tbs_certificate();
        let common_name = fields.subject().common_name().map_err(io::Error::other)?;
        let usage = fields.get_extension::<ExtendedKeyUsage>().map_err(io::Error::other)?;
        let is_for_server =
            usage.is_some_and(|(_, ExtendedKeyUsage(usages))| usages.contains(&ID_KP_SERVER_AUTH));
        let names = fields.get_extension::<SubjectAltName>().map_err(io::Error::other)?;
        let is_host = |name: &GeneralName| {
            matches!(name, GeneralName::DnsName(_) | GeneralName::IpAddress(_))
        };
        let names_host = names.is_some_and(|(_, SubjectAltName(names))| names.iter().any(is_host));
        Ok(Subject {
            common_name: common_name.map(|name| name.value().into_owned()),
            expires_at: UNIX_EPOCH + fields.validity().not_after.to_unix_duration(),
            is_node: is_for_server && names_host,
        })
    }

    /// The other side of a connection, if it has shown a certificate. That has been verified.
    pub(crate) fn of(stream: &TlsStream<TcpStream>) -> io::Result<Option<Subject>> {
        let (_, session) = stream.get_ref();
        session.peer_certificates().and_then(<[_]>::first).map(Subject::read).transpose()
    }
}

impl Certificates {
    /// Reads the files of one node.
    pub(crate) fn load(files: Tls) -> io::Result<Arc<Certificates>> {
        let loaded = Mutex::new(Arc::new(Loaded::new(&files, Pem::read(&files)?)?));
        Ok(Arc::new(Certificates { files, loaded, warned: Mutex::default() }))
    }

    fn current(&self) -> Arc<Loaded> {
        lock(&self.loaded).clone()
    }

    pub(crate) fn for_clients(&self) -> TlsAcceptor {
        self.current().for_clients.clone()
    }

    pub(crate) fn for_peers(&self) -> TlsAcceptor {
        self.current().for_peers.clone()
    }

    /// For connections to other nodes.
    pub(crate) fn for_dialing(&self) -> ClientTlsConfig {
        let pem = &self.current().pem;
        ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&pem.ca))
            .identity(Identity::from_pem(&pem.certificate, &pem.key))
    }

    /// How long the certificate in use is still valid.
    pub(crate) fn time_left(&self) -> Duration {
        self.current().expires_at.duration_since(SystemTime::now()).unwrap_or_default()
    }

    /// Takes files into use that have changed, and logs what an operator must do. This blocks.
    pub(crate) fn refresh(&self) {
        let mut warned = lock(&self.warned);
        let error = self.reload().err().map(|error| error.to_string());
        if let Some(error) = &error
            && warned.of_files.as_ref() != Some(error)
        {
            log::warn!("still using the old certificate: {error}");
        }
        warned.of_files = error;
        let left = self.time_left();
        if left > EXPIRY_NOTICE {
            warned.of_expiry_at = None;
        } else if warned.of_expiry_at.is_none_or(|at| at.elapsed() > DAY) {
            warned.of_expiry_at = Some(Instant::now());
            log::warn!(
                "the certificate {}, or its CA, expires in {} hours, and then no client or \
                 node can connect; replace the files, which needs no restart",
                self.files.certificate.display(),
                left.as_secs() / 3600
            );
        }
    }

    fn reload(&self) -> io::Result<()> {
        let pem = Pem::read(&self.files)?;
        if pem != self.current().pem {
            let loaded = Loaded::new(&self.files, pem)?;
            *lock(&self.loaded) = Arc::new(loaded);
            log::info!("new connections use the renewed {}", self.files.certificate.display());
        }
        Ok(())
    }
}

impl Pem {
    fn read(files: &Tls) -> io::Result<Pem> {
        let read = |path: &Path| std::fs::read(path).map_err(|error| unusable(path, error));
        Ok(Pem {
            ca: read(&files.authority)?,
            certificate: read(&files.certificate)?,
            key: read(&files.key)?,
        })
    }
}

impl Loaded {
    fn new(files: &Tls, pem: Pem) -> io::Result<Loaded> {
        let provider = Arc::new(default_provider());
        let mut roots = RootCertStore::empty();
        let mut ca_expires_at = UNIX_EPOCH;
        for root in parse_certificates(&files.authority, &pem.ca)? {
            let subject =
                Subject::read(&root).map_err(|error| unusable(&files.authority, error))?;
            ca_expires_at = ca_expires_at.max(subject.expires_at);
            roots.add(root).map_err(|error| unusable(&files.authority, error))?;
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let optional = verifier.clone().allow_unauthenticated().build();
        let optional = optional.map_err(|error| unusable(&files.authority, error))?;
        let required = verifier.build().map_err(|error| unusable(&files.authority, error))?;

        let chain = parse_certificates(&files.certificate, &pem.certificate)?;
        let Some((own, intermediates)) = chain.split_first() else {
            return Err(unusable(&files.certificate, "it has no certificate"));
        };
        // The other nodes check this when this one connects to them.
        let verified = required.verify_client_cert(own, intermediates, UnixTime::now());
        verified.map_err(|error| unusable(&files.certificate, error))?;
        let subject = Subject::read(own).map_err(|error| unusable(&files.certificate, error))?;
        if !subject.is_node {
            let reason =
                "a node's certificate must name its host, and the usages serverAuth and clientAuth";
            return Err(unusable(&files.certificate, reason));
        }

        let key = PrivateKeyDer::from_pem_slice(&pem.key);
        let key = key.map_err(|error| unusable(&files.key, error))?;
        let acceptor = |verifier: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(io::Error::other)?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(|error| unusable(&files.key, error))?;
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            io::Result::Ok(TlsAcceptor::from(Arc::new(config)))
        };
        let for_peers = acceptor(required)?;
        let for_clients = match files.require_client_certificates {
            true => for_peers.clone(),
            false => acceptor(optional)?,
        };
        let expires_at = subject.expires_at.min(ca_expires_at);
        Ok(Loaded { pem, for_clients, for_peers, expires_at })
    }
}

fn parse_certificates(path: &Path, pem: &[u8]) -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(pem).collect();
    certificates.map_err(|error| unusable(path, error))
}

fn unusable(path: &Path, reason: impl Display) -> io::Error {
    let path = path.display();
    io::Error::other(format!("{path}: {reason}; check the files under `tls`, or run `kv init`"))
}
