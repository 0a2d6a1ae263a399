//! Mutual TLS: connections are encrypted, and both sides present a certificate.

use super::frame::invalid;
use little_raft_system::streams::Stream;
use rustls::StreamOwned;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

/// The name for which a replica's certificate must be valid.
const NAME: &str = "little-raft-node";

/// The CA, certificate and key with which a process encrypts its connections and proves that it
/// belongs to the cluster. This needs the feature `tls`.
///
/// We don't check host names, because replicas move. Instead, a peer is accepted if the CA has
/// signed its certificate for the DNS name `little-raft-node`, and for both server and client
/// authentication. Any such peer can claim any replica ID. The files are read once, so restart the
/// process when you renew them.
///
/// ```no_run
/// use little_raft_cluster::{Host, Tls};
///
/// let tls = Tls::open("ca.pem", "replica.pem", "replica.key")?;
/// let host = Host::open_with_tls("data", [(1, "10.0.0.1:7000"), (2, "10.0.0.2:7000")], tls)?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: ServerName<'static>,
}

impl Tls {
    /// Reads three PEM files: the CA's certificate, this process's certificate, and its private
    /// key.
    ///
    /// # Errors
    /// If a file cannot be read or has the wrong content, or the key is not that of the
    /// certificate.
    pub fn open(
        ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>,
    ) -> io::Result<Tls> {
        let authorities = read_all(ca.as_ref())?;
        let chain = read_all(certificate.as_ref())?;
        let key = read_all(key.as_ref())?.remove(0);
        Tls::new(authorities, chain, key).map_err(|error| {
            let text = format!("cannot use {}: {error}", certificate.as_ref().display());
            io::Error::new(ErrorKind::InvalidInput, text)
        })
    }

    fn new(
        authorities: Vec<CertificateDer<'static>>, chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Tls, Box<dyn Error>> {
        let name = ServerName::try_from(NAME)?;
        check_name(&chain, &name)?;
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority)?;
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        Ok(Tls { client: Arc::new(client), server: Arc::new(server), name })
    }

    pub(super) fn connect<'a>(
        &self, socket: &'a dyn Stream,
    ) -> io::Result<StreamOwned<ClientConnection, &'a dyn Stream>> {
        let connection = ClientConnection::new(self.client.clone(), self.name.clone());
        Ok(StreamOwned::new(connection.map_err(io::Error::other)?, socket))
    }

    pub(super) fn accept<'a>(
        &self, mut socket: &'a dyn Stream,
    ) -> io::Result<StreamOwned<ServerConnection, &'a dyn Stream>> {
        let mut connection =
            ServerConnection::new(self.server.clone()).map_err(io::Error::other)?;
        connection.complete_io(&mut socket)?;
        // The CA may also sign certificates for programs that are not replicas.
        check_name(connection.peer_certificates().unwrap_or_default(), &self.name)?;
        Ok(StreamOwned::new(connection, socket))
    }
}

fn check_name(chain: &[CertificateDer<'_>], name: &ServerName<'_>) -> io::Result<()> {
    let certificate = chain.first().and_then(|first| ParsedCertificate::try_from(first).ok());
    if certificate.is_some_and(|certificate| verify_server_name(&certificate, name).is_ok()) {
        return Ok(());
    }
    Err(invalid(format!("the certificate is not valid for the DNS name {NAME}")))
}

/// Reads all items of one kind from a PEM file, of which there must be at least one.
fn read_all<T: PemObject>(path: &Path) -> io::Result<Vec<T>> {
    let items = T::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<T>, _>>);
    let reason = match items {
        Ok(items) if !items.is_empty() => return Ok(items),
        Ok(_) => "it does not contain what is expected there, in PEM format".to_string(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::new(ErrorKind::InvalidInput, format!("cannot use {}: {reason}", path.display())))
}
