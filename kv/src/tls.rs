//! TLS. For the Raft port, the library loads and reloads the certificates, and warns before they
//! expire, so we only have to decide which certificates belong to nodes. For the client port, we
//! load the files ourselves, whether they are the same or not.

use crate::config::{ClientTls, Config, Tls as TlsFiles, path_for_node};
use little_raft_cluster::transport::Tls;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{DEFAULT_VERSIONS, RootCertStore, ServerConfig, version::TLS13};
use tokio_rustls::server::TlsStream;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

/// How often we load the files for the client port again. The library checks its own as often.
const RELOAD_PERIOD: Duration = Duration::from_secs(1);

/// What a certificate says about its holder.
pub(crate) struct Subject {
    pub(crate) common_name: Option<String>,
    pub(crate) expires_at: SystemTime,
    /// Whether this is a server certificate: it lists the `serverAuth` usage and names a host.
    /// Clients share the CA with the nodes, so this is all that keeps them off the Raft port. TLS
    /// would also let a server use a certificate that lists no usage at all, but we do not, because
    /// that is what `openssl` issues to users by default.
    is_node: bool,
    /// Whether it names a host and lists no usage, which `allow_missing_usage` accepts too.
    only_lacks_usage: bool,
}

impl Subject {
    fn read(certificate: &[u8]) -> io::Result<Subject> {
        let parsed = x509_cert::Certificate::from_der(certificate).map_err(io::Error::other)?;
        let fields = parsed.tbs_certificate();
        let common_name = fields.subject().common_name().map_err(io::Error::other)?;
        let usage = fields.get_extension::<ExtendedKeyUsage>().map_err(io::Error::other)?;
        let lacks_usage = usage.is_none();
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
            only_lacks_usage: lacks_usage && names_host,
        })
    }
}

/// Loads a node's TLS files. Ordinary server certificates work, such as those from kubeadm.
pub(crate) fn open(files: &TlsFiles) -> io::Result<Tls> {
    let is_node: fn(&[u8]) -> bool = match files.allow_missing_usage {
        true => |der| Subject::read(der).is_ok_and(|it| it.is_node || it.only_lacks_usage),
        false => |der| Subject::read(der).is_ok_and(|it| it.is_node),
    };
    Tls::open_for_hosts(&files.authority, &files.certificate, &files.key, is_node)
        .map_err(|it| io::Error::other(format!("{it}; check the peers' files, or run `kv init`")))
}

/// Returns the current TLS configuration of the client port.
pub(crate) type ServerConfigs = Box<dyn Fn() -> ServerConfig + Send + Sync>;

/// Sets up TLS for the client port of the node `name`, if it is configured. `peers` is the Raft
/// port's TLS. If the two ports share their certificate files, the client port only switches to a
/// renewed certificate after `peers` has accepted that certificate.
pub(crate) fn open_for_clients(
    config: &Config, name: &str, peers: Option<&Tls>,
) -> io::Result<Option<ServerConfigs>> {
    let shared = config.tls.as_ref().filter(|tls| tls.clients);
    let peers = shared.and(peers).cloned();
    let allows_anonymous = shared.is_some_and(|tls| !tls.require_client_certificates);
    let shared = shared.map(|tls| ClientTls {
        certificate: tls.certificate.clone(),
        key: tls.key.clone(),
        authority: Some(tls.authority.clone()),
        ..ClientTls::default()
    });
    let Some(files) = shared.or(config.client_tls.clone()) else { return Ok(None) };
    let name = name.to_string();
    let load = move || {
        load(&files, &name, allows_anonymous).map_err(|it| format!("TLS for clients: {it}"))
    };
    let (publish, current) = watch::channel(load().map_err(io::Error::other)?);
    std::thread::Builder::new().name("certificates".into()).spawn(move || {
        let mut last_error = None;
        while !publish.is_closed() {
            std::thread::sleep(RELOAD_PERIOD);
            match load() {
                Ok(_) if peers.as_ref().is_some_and(|peers| !peers.has_loaded_files()) => {}
                Ok(new) => drop(publish.send_replace(new)),
                Err(error) if last_error.as_ref() == Some(&error) => {}
                Err(error) => log::warn!("keeping the old files: {}", last_error.insert(error)),
            }
        }
    })?;
    Ok(Some(Box::new(move || current.borrow().clone())))
}

fn read_pem<T: PemObject>(path: &Path, name: &str) -> Result<Vec<T>, String> {
    let path = path_for_node(path, name);
    let items = T::pem_file_iter(&path).and_then(Iterator::collect);
    items.map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn load(
    files: &ClientTls, name: &str, allows_anonymous: bool,
) -> Result<ServerConfig, Box<dyn std::error::Error>> {
    let mut provider = default_provider();
    provider.cipher_suites.retain(|suite| {
        // Go also knows the ChaCha20 suites without the hash at the end of their names.
        let name = suite.suite().as_str().unwrap_or_default();
        let is_named = |it: &String| it == name || format!("{it}_SHA256") == name;
        let allowed = &files.cipher_suites;
        suite.tls13().is_some() || allowed.is_empty() || allowed.iter().any(is_named)
    });
    let provider = Arc::new(provider);
    let mut verifier = WebPkiClientVerifier::no_client_auth();
    if let Some(authority) = &files.authority {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_pem::<CertificateDer>(authority, name)?);
        let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        verifier =
            if allows_anonymous { builder.allow_unauthenticated() } else { builder }.build()?;
    }
    let key = read_pem::<PrivateKeyDer>(&files.key, name)?.pop();
    let key = key.ok_or_else(|| format!("{} has no private key", files.key.display()))?;
    let only_tls13 = [&TLS13];
    Ok(ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(if files.require_tls13 { &only_tls13 } else { DEFAULT_VERSIONS })?
        .with_client_cert_verifier(verifier)
        .with_single_cert(read_pem(&files.certificate, name)?, key)?)
}

/// If a handshake has failed because of the client's certificate, says what is wrong with it.
pub(crate) fn explain_refusal(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<TlsError>()?;
    match error {
        // rustls has no enum variant for this error, so we have to match the text.
        TlsError::InvalidCertificate(_) if error.to_string().contains("UnsupportedCertVersion") => {
            let advice = "issue it again with an extension, such as extendedKeyUsage=clientAuth";
            Some(format!("its certificate is not of X.509 version 3: {advice}"))
        }
        TlsError::InvalidCertificate(_) | TlsError::NoCertificatesPresented => {
            Some(error.to_string())
        }
        _ => None,
    }
}

/// Performs the TLS handshake with a client. Also returns the subject of its certificate, if it
/// presented one.
pub(crate) async fn accept(
    mut config: ServerConfig, stream: TcpStream,
) -> io::Result<(TlsStream<TcpStream>, Option<Subject>)> {
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
    let (_, session) = stream.get_ref();
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    let subject = certificate.map(|certificate| Subject::read(certificate)).transpose()?;
    Ok((stream, subject))
}
