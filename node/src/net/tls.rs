//! Mutual TLS: connections are encrypted, and both sides present a certificate.
//!
//! A cluster has its own CA, and trusts everything that this CA has signed. We don't verify host
//! names, because nodes move. Instead, one fixed name in the certificate distinguishes nodes from
//! clients. Programs that have to work with ordinary server certificates can opt out of that, with
//! [`Tls::open_for_hosts`].

use little_raft_node_logic::error::{Error as NodeError, ErrorKind as NodeErrorKind};
use little_raft_node_logic::time::Warning;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, Connection, Error,
    RootCertStore, ServerConfig, ServerConnection,
};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, thread};
use x509_cert::der::Decode;

/// The certificates of nodes are valid for this name, and those of clients are not. So a client
/// cannot pretend to be a node, and a node may change its address.
const NODE_NAME: &str = "little-raft-node";

/// Both ends of a node's connection run this library, so neither needs an older version.
static NODE_VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// How often we check whether the files have changed. The value is arbitrary, but short enough that
/// an operator who replaces a certificate sees the effect right away.
const RELOAD_PERIOD: Duration = Duration::from_secs(1);

/// The certificate, key and CA that a node or a client uses for TLS.
///
/// Each side presents its certificate to the other, and accepts any certificate that was signed by
/// the same CA. The [guide](crate::guide::security) explains how to create them.
///
/// A background thread checks the files once a second. If they have changed, new connections use
/// the new ones.
///
/// ```no_run
/// # use little_raft_node::{Connect, Node, Tls, replicated};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Queue;
/// # #[replicated]
/// # impl Queue {}
/// // On the server:
/// let tls = Tls::open("ca.pem", "node.pem", "node.key")?;
/// let node = Node::<Queue>::open("data").member(1, [(1, "10.0.0.1:7000")]).tls(tls).start()?;
///
/// // On a client:
/// let tls = Tls::open("ca.pem", "client.pem", "client.key")?;
/// let queue = QueueClient::connect_encrypted(tls, ["10.0.0.1:7000"]);
/// # Ok::<(), little_raft_node::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Tls {
    files: Arc<Files>,
    loaded: Arc<Mutex<Loaded>>,
}

/// The paths of the PEM files, and how to interpret them.
#[derive(Debug)]
struct Files {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    /// The user's rule, if nodes are known by their hosts rather than by [`NODE_NAME`].
    host_rule: Option<IsNode>,
}

/// Says whether a certificate in DER format, which the CA has signed, is that of a node.
type IsNode = fn(&[u8]) -> bool;

/// The configuration that we last loaded from the files.
#[derive(Debug)]
struct Loaded {
    /// The modification times of the three files.
    changed_at: [Option<SystemTime>; 3],
    /// Whether our certificate is a node's rather than a client's.
    is_node: bool,
    expires_at: Option<UnixTime>,
    /// For the node's own port. It only speaks TLS 1.3, even if the program enables 1.2 in rustls.
    node_server: Arc<ServerConfig>,
    /// For the program's other ports.
    server: Arc<ServerConfig>,
    /// Like `server`, but the other side need not present a certificate.
    lenient_server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl Tls {
    /// Reads three PEM files: the CA's certificate, your own certificate, which that CA must have
    /// signed, and your certificate's private key.
    ///
    /// # Errors
    /// [`Io`](NodeErrorKind::Io) if a file cannot be read, and
    /// [`InvalidConfig`](NodeErrorKind::InvalidConfig) if a file has the wrong content or the other
    /// side would not accept the certificate.
    pub fn open(
        ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>,
    ) -> Result<Tls, NodeError> {
        Tls::load(ca.as_ref(), certificate.as_ref(), key.as_ref(), None)
    }

    /// Like [`open`](Self::open), but for ordinary server certificates, which lack the name
    /// `little-raft-node`. A node's certificate must then be valid for the host at which it is
    /// dialed. Whoever dials this node counts as a node if `is_node` accepts its certificate, which
    /// it gets in DER format once we have verified that the CA signed it.
    ///
    /// # Errors
    /// See [`open`](Self::open).
    pub fn open_for_hosts(
        ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>,
        is_node: fn(&[u8]) -> bool,
    ) -> Result<Tls, NodeError> {
        Tls::load(ca.as_ref(), certificate.as_ref(), key.as_ref(), Some(is_node))
    }

    /// Returns a configuration for rustls 0.23 with the current certificate, for another port of
    /// your program. Ask again for each connection, so that renewed files take effect. Clients may
    /// present a certificate from the CA, and must do so if `requires_certificate` is true.
    pub fn server_config(&self, requires_certificate: bool) -> ServerConfig {
        let loaded = self.current();
        let config = if requires_certificate { &loaded.server } else { &loaded.lenient_server };
        ServerConfig::clone(config)
    }

    fn load(
        ca: &Path, certificate: &Path, key: &Path, host_rule: Option<IsNode>,
    ) -> Result<Tls, NodeError> {
        let files =
            Files { ca: ca.into(), certificate: certificate.into(), key: key.into(), host_rule };
        let loaded = Arc::new(Mutex::new(files.load().map_err(to_node_error)?));
        let files = Arc::new(files);
        let watched = files.clone();
        let target = Arc::downgrade(&loaded);
        thread::Builder::new().name("certificates".into()).spawn(move || watched.watch(&target))?;
        Ok(Tls { files, loaded })
    }

    /// The configuration for new connections. This never touches a file, so the event loop may call
    /// it.
    fn current(&self) -> MutexGuard<'_, Loaded> {
        lock(&self.loaded)
    }

    /// Fails unless the certificate is a node's.
    pub(crate) fn check_node(&self) -> Result<(), NodeError> {
        if self.current().is_node { Ok(()) } else { Err(to_node_error(self.files.needs_node())) }
    }

    /// When the certificate, or any certificate in its chain, expires.
    pub(crate) fn expires_at(&self) -> Option<SystemTime> {
        let expires_at = self.current().expires_at?;
        Some(UNIX_EPOCH + Duration::from_secs(expires_at.as_secs()))
    }

    /// Starts the server side of a session, for a connection that we have accepted.
    pub(crate) fn accept(&self) -> io::Result<Box<TlsSession>> {
        let session =
            ServerConnection::new(self.current().node_server.clone()).map_err(io::Error::other)?;
        Ok(Box::new(TlsSession { session: session.into(), is_node: self.files.is_node() }))
    }

    /// Starts the client side of a session, for a connection that we have opened to a node.
    pub(crate) fn connect(&self, address: &str) -> io::Result<Box<TlsSession>> {
        let mut name = node_name();
        if self.files.host_rule.is_some() {
            let (host, _port) = address.rsplit_once(':').unwrap_or_default();
            let host = host.trim_matches(['[', ']']).to_string();
            name = ServerName::try_from(host).map_err(io::Error::other)?;
        }
        let config = self.current().client.clone();
        let session = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Ok(Box::new(TlsSession { session: session.into(), is_node: self.files.is_node() }))
    }
}

fn lock(loaded: &Mutex<Loaded>) -> MutexGuard<'_, Loaded> {
    loaded.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Files {
    /// Reloads the files whenever they change, until the last clone of the `Tls` is dropped. They
    /// may be on a mount that hangs, so we never hold the lock while we look at them.
    fn watch(&self, loaded: &Weak<Mutex<Loaded>>) {
        let began = Instant::now();
        let mut warning = Warning::default();
        loop {
            thread::sleep(RELOAD_PERIOD);
            let Some(loaded) = loaded.upgrade() else { return };
            let changed_at = self.changed_at();
            if changed_at == lock(&loaded).changed_at {
                continue;
            }
            let was_node = lock(&loaded).is_node;
            let error = match self.load() {
                Ok(new) if was_node && !new.is_node => self.needs_node(),
                Ok(new) => {
                    *lock(&loaded) = new;
                    continue;
                }
                Err(error) => error,
            };
            warning.remind(began.elapsed(), &format!("still using the old certificate: {error}"));
        }
    }

    /// The error for a node that was given the certificate of a client.
    fn needs_node(&self) -> io::Error {
        let error = match self.host_rule {
            None => format!("a node needs one that is valid for the name {NODE_NAME}"),
            Some(_) => "a node needs one that was issued to a server, for its host".into(),
        };
        invalid(&self.certificate, &error)
    }

    fn is_node(&self) -> IsNode {
        self.host_rule.unwrap_or(has_node_name)
    }

    fn changed_at(&self) -> [Option<SystemTime>; 3] {
        let changed_at = |path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
        [&self.ca, &self.certificate, &self.key].map(changed_at)
    }

    fn load(&self) -> io::Result<Loaded> {
        // Note the times before reading, so that a file which changes in between is read again.
        let changed_at = self.changed_at();
        let Files { ca, certificate, key, host_rule } = self;
        let authorities = read_certificates(ca)?;
        let mut roots = RootCertStore::empty();
        for root in &authorities {
            roots.add(root.clone()).map_err(|error| invalid(ca, &error.to_string()))?;
        }
        let roots = Arc::new(roots);
        let chain = read_certificates(certificate)?;
        let private_key = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| unreadable(key, &error, "private key"))?;

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let lenient = builder.clone().allow_unauthenticated().build();
        let lenient = lenient.map_err(|error| invalid(ca, &error.to_string()))?;
        let verifier = builder.build().map_err(|error| invalid(ca, &error.to_string()))?;
        let now = UnixTime::now();
        verifier
            .verify_client_cert(&chain[0], &chain[1..], now)
            .map_err(|error| invalid(certificate, &reason(&error)))?;
        // Ignore certificates that have already expired. The chain has just passed verification, so
        // it does not depend on them, and they would only cause a false warning.
        let dates = chain.iter().filter_map(not_after);
        let mut expires_at = dates.filter(|date| *date >= now).min();
        // rustls does not check whether the CA has expired. But host certificates are also used
        // with other programs that do, so for those we include the CA in the expiry warning.
        if host_rule.is_some() {
            let latest_ca = authorities.iter().filter_map(not_after).max();
            expires_at = expires_at.into_iter().chain(latest_ca).min();
        }
        let is_node = self.is_node()(&chain[0]);
        if is_node && host_rule.is_none() {
            let verifier =
                WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
            let verifier = verifier.build().map_err(|error| invalid(ca, &error.to_string()))?;
            verifier
                .verify_server_cert(&chain[0], &chain[1..], &node_name(), &[], now)
                .map_err(|error| invalid(certificate, &reason(&error)))?;
        }

        let keys_differ = |error: Error| {
            let error = format!("it does not belong to {}: {error}", certificate.display());
            invalid(key, &error)
        };
        let server_with = |verifier, versions| {
            ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)
                .map_err(io::Error::other)?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), private_key.clone_key())
                .map_err(keys_differ)
        };
        let node_server = server_with(verifier.clone(), NODE_VERSIONS)?;
        let server = server_with(verifier, rustls::DEFAULT_VERSIONS)?;
        let lenient_server = server_with(lenient, rustls::DEFAULT_VERSIONS)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(NODE_VERSIONS)
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, private_key)
            .map_err(keys_differ)?;
        Ok(Loaded {
            changed_at,
            is_node,
            expires_at,
            node_server: Arc::new(node_server),
            server: Arc::new(server),
            lenient_server: Arc::new(lenient_server),
            client: Arc::new(client),
        })
    }
}

/// One side of an encrypted connection, without the socket.
#[derive(Debug)]
pub(crate) struct TlsSession {
    session: Connection,
    is_node: IsNode,
}

impl TlsSession {
    pub(crate) fn read(
        &mut self, socket: &mut (impl Read + Write), to: &mut [u8],
    ) -> io::Result<usize> {
        loop {
            match self.session.reader().read(to) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error)
                    if error.kind() == ErrorKind::UnexpectedEof
                        && self.session.is_handshaking() =>
                {
                    let error = "it closed the connection during the TLS handshake: does it use \
                                   TLS?";
                    return Err(io::Error::new(ErrorKind::InvalidData, error));
                }
                result => return result,
            }
            self.session.read_tls(socket)?;
            let result = self.session.process_new_packets();
            // Flush even after an error, so that the other side gets the alert that explains it.
            match self.flush(socket) {
                Err(error) if error.kind() != ErrorKind::WouldBlock && result.is_ok() => {
                    return Err(error);
                }
                _ => {}
            }
            result.map_err(|error| io::Error::new(ErrorKind::InvalidData, reason(&error)))?;
        }
    }

    pub(crate) fn write(
        &mut self, socket: &mut (impl Read + Write), bytes: &[u8],
    ) -> io::Result<usize> {
        self.flush(socket)?;
        let written = self.session.writer().write(bytes)?;
        match self.flush(socket) {
            // Until the handshake is complete, rustls only buffers a limited amount.
            Ok(()) if written == 0 => Err(ErrorKind::WouldBlock.into()),
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(written),
        }
    }

    /// Sends any data that is already encrypted.
    pub(crate) fn flush(&mut self, socket: &mut impl Write) -> io::Result<()> {
        while self.session.wants_write() {
            self.session.write_tls(socket)?;
        }
        Ok(())
    }

    /// Whether the other side presented a node's certificate.
    pub(crate) fn is_node(&self) -> bool {
        let certificates = self.session.peer_certificates().unwrap_or_default();
        certificates.first().is_some_and(|certificate| (self.is_node)(certificate))
    }
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("it is a name")
}

fn has_node_name(certificate: &[u8]) -> bool {
    let certificate = CertificateDer::from(certificate);
    let certificate = ParsedCertificate::try_from(&certificate);
    certificate.is_ok_and(|certificate| verify_server_name(&certificate, &node_name()).is_ok())
}

/// When a certificate expires, or `None` if it cannot be parsed. We only need the date for a
/// warning, so that is no reason to refuse a certificate that rustls accepts.
fn not_after(certificate: &CertificateDer<'_>) -> Option<UnixTime> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let not_after = certificate.tbs_certificate().validity().not_after;
    Some(UnixTime::since_unix_epoch(not_after.to_unix_duration()))
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let explain = |error| unreadable(path, &error, "certificate");
    let certificates = CertificateDer::pem_file_iter(path).map_err(explain)?;
    let certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(explain)?;
    if certificates.is_empty() {
        return Err(explain(pem::Error::NoItemsFound));
    }
    Ok(certificates)
}

fn unreadable(path: &Path, error: &pem::Error, expected: &str) -> io::Error {
    let path = path.display();
    match error {
        pem::Error::Io(error) => {
            io::Error::new(error.kind(), format!("cannot read {path}: {error}"))
        }
        error => {
            let error = format!("{path} has no {expected} in PEM format: {error}");
            io::Error::new(ErrorKind::InvalidData, error)
        }
    }
}

fn invalid(path: &Path, error: &str) -> io::Error {
    let error = format!("{} cannot be used: {error}", path.display());
    io::Error::new(ErrorKind::InvalidData, error)
}

/// A file that we can read but not use is a mistake in the configuration. The usual conversion
/// would call it corrupt, and send the operator looking for a bad disk.
fn to_node_error(error: io::Error) -> NodeError {
    match error.kind() {
        ErrorKind::InvalidData => NodeError::new(NodeErrorKind::InvalidConfig, error.to_string()),
        _ => error.into(),
    }
}

/// Explains a TLS error in plain words.
fn reason(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => {
            let error = match error {
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    "it has expired"
                }
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    "it is not valid yet; do the clocks agree?"
                }
                // We get `BadSignature` if the other CA happens to have the same name.
                CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                    "it was signed by another CA"
                }
                CertificateError::NotValidForNameContext { expected, .. }
                    if *expected != node_name() =>
                {
                    &format!("it is not valid for the host {}", expected.to_str())
                }
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => {
                    "it belongs to a client, not a node"
                }
                error => return format!("the certificate was rejected: {error}"),
            };
            format!("the certificate was rejected: {error}")
        }
        Error::AlertReceived(alert) => {
            let error = match alert {
                AlertDescription::CertificateExpired => "it has expired",
                AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                    "it was signed by another CA"
                }
                AlertDescription::CertificateRequired => "there is none",
                alert => return format!("the other side aborted the connection: {alert:?}"),
            };
            format!("the other side rejected our certificate: {error}")
        }
        Error::NoCertificatesPresented => "the other side has no certificate".into(),
        Error::InvalidMessage(_) => "the other side does not use TLS".into(),
        error => error.to_string(),
    }
}
