//! TLS. The library loads and reloads the certificates, and warns before they expire. That leaves
//! two jobs for us: deciding which certificates belong to nodes, and serving clients with the same
//! files.

use crate::config::Tls as TlsFiles;
use little_raft_node::Tls;
use std::io;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

/// What a certificate says about its holder.
pub(crate) struct Subject {
    pub(crate) common_name: Option<String>,
    pub(crate) expires_at: SystemTime,
    /// Whether this is a server certificate: it lists the `serverAuth` usage and names a host.
    /// Clients share the CA with the nodes, so this is all that keeps them off the Raft port. TLS
    /// would also let a server use a certificate that lists no usage at all, but we do not, because
    /// that is what `openssl` issues to users by default.
    is_node: bool,
}

impl Subject {
    fn read(certificate: &[u8]) -> io::Result<Subject> {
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
}

/// Loads a node's TLS files. Ordinary server certificates work, such as those from kubeadm.
pub(crate) fn open(files: &TlsFiles) -> io::Result<Tls> {
    let is_node = |certificate: &[u8]| Subject::read(certificate).is_ok_and(|it| it.is_node);
    Tls::open_for_hosts(&files.authority, &files.certificate, &files.key, is_node).map_err(
        |error| io::Error::other(format!("{error}; check the files under `tls`, or run `kv init`")),
    )
}

/// Performs the TLS handshake with a client. Also returns the subject of its certificate, if it
/// presented one.
pub(crate) async fn accept(
    tls: &Tls, requires_certificate: bool, stream: TcpStream,
) -> io::Result<(TlsStream<TcpStream>, Option<Subject>)> {
    let mut config = tls.server_config(requires_certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let subject = certificate.map(|certificate| Subject::read(certificate)).transpose()?;
    Ok((stream, subject))
}
