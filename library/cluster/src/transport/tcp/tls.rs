//! Mutual TLS: connections are encrypted, and both sides present a certificate.
//!
//! An open connection outlives its certificates. If we read the certificate files only once, all
//! would look well until some replica restarts months later, and finds that nobody can reach it. So
//! a thread watches the files. The files may be on a mount that hangs, which is why no connection
//! ever touches them.

use super::certificates::{Content, Credentials, Paths, Rule, explain, unusable};
use super::frame::invalid;
use crate::util::logger::Logger;
use crate::util::subjects::NETWORK;
use little_raft_system::streams::Stream;
use little_raft_system::sync::Mutex;
use little_raft_system::thread;
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use std::collections::BTreeSet;
use std::io;
use std::mem::replace;
use std::ops::Range;
use std::path::{Path, absolute};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

/// How often we read the files. It is short enough that an operator sees the effect right away.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The CA, certificate and key with which a process encrypts its connections and proves that it
/// belongs to the cluster. This needs the feature `tls`.
///
/// We don't check host names, because replicas move. Instead, a peer is accepted if the CA has
/// signed its certificate with the subject alternative name `DNS:little-raft-node`, and has not
/// limited it to only servers or only clients. Any such peer can claim any replica ID.
///
/// ```no_run
/// use little_raft_cluster::Host;
/// use little_raft_cluster::transport::{Tls, Transport};
///
/// let tls = Tls::open("ca.pem", "node.pem", "node.key")?;
/// let host = Host::open_with("data", "shop", "10.0.0.1:7000", Transport::tcp().with_tls(tls))?;
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Renewal
///
/// Just replace the files. We read them once a second, and new connections use them as soon as all
/// three fit together and our peers would accept them. Until then, we keep the previous certificates
/// and key, and warn in the log and in each replica's [health](crate::Handle::health). The log also warns
/// during the last quarter of a certificate's life, beginning at most 30 days before its end.
///
/// We neither check nor warn of the CA's own expiry. Replace its file with a rename, because half a
/// list of CAs looks like a shorter list.
///
/// To replace the CA, first put both CAs into that file on every machine, then replace the
/// certificates, and finally remove the old CA. Connections that are open stay open, so if a key
/// was stolen, restart the processes afterwards.
#[derive(Clone, Debug)]
pub struct Tls {
    paths: Arc<Paths>,
    current: Arc<Mutex<Current>>,
    rule: Rule,
}

#[derive(Debug)]
struct Current {
    credentials: Credentials,
    /// What the credentials were made from. We compare the content rather than the files' times, which
    /// many tools preserve or set to a constant.
    content: Content,
    /// The addresses at which peers dial the hosts that use these credentials.
    addresses: BTreeSet<String>,
    /// Why we have not loaded what is in the files now.
    reload_error: Option<String>,
}

impl Tls {
    /// Reads three PEM files: the CA's certificate, this process's certificate with any
    /// intermediate certificates after it, and its private key.
    ///
    /// # Errors
    /// [`InvalidInput`](io::ErrorKind::InvalidInput) if a file cannot be read or has the wrong
    /// content, or if a peer with the same CA would refuse the certificate. This function also
    /// fails if it cannot start a thread.
    pub fn open(
        ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>,
    ) -> io::Result<Tls> {
        Tls::open_with(ca.as_ref(), certificate.as_ref(), key.as_ref(), Rule::Name)
    }

    /// Like [`open`](Self::open), but for ordinary server certificates, which lack our fixed name.
    /// A peer's certificate must be valid for the host in its address, and `is_replica` must accept
    /// it. `is_replica` gets the certificate in DER, and has to distinguish it from the
    /// certificates that the same CA has signed for clients.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_for_hosts(
        ca: impl AsRef<Path>, certificate: impl AsRef<Path>, key: impl AsRef<Path>,
        is_replica: fn(&[u8]) -> bool,
    ) -> io::Result<Tls> {
        Tls::open_with(ca.as_ref(), certificate.as_ref(), key.as_ref(), Rule::Host(is_replica))
    }

    fn open_with(ca: &Path, certificate: &Path, key: &Path, rule: Rule) -> io::Result<Tls> {
        let paths =
            Paths { ca: absolute(ca)?, certificate: absolute(certificate)?, key: absolute(key)? };
        let paths = Arc::new(paths);
        let content = paths.read()?;
        let credentials = paths.verify(&content, rule)?;
        let current =
            Current { credentials, content, addresses: BTreeSet::new(), reload_error: None };
        let current = Arc::new(Mutex::new(current));
        let logger = Logger::new(format!("the certificate {}", paths.certificate.display()));
        let reloader = Reloader { paths: paths.clone(), rule, logger, days_left: None };
        let watched = Arc::downgrade(&current);
        thread::spawn("raft certificates", move || reloader.run(&watched))?;
        Ok(Tls { paths, current, rule })
    }

    /// When the certificate that new connections use expires, or an intermediate certificate if
    /// that is sooner. `None` if we cannot parse their dates.
    pub fn expires_at(&self) -> Option<SystemTime> {
        Some(self.current.lock().credentials.lifetime.as_ref()?.end)
    }

    /// Whether we have loaded the current content of the files. We refuse a renewal that would not
    /// work. So if you use the same files for another port, only reload them there while this is
    /// true.
    pub fn has_loaded_files(&self) -> bool {
        self.paths.read().is_ok_and(|content| content == self.current.lock().content)
    }

    /// Registers an address at which peers dial us. From now on, we refuse a renewed certificate
    /// that is not valid for this address. If the current certificate is not valid for it, we only
    /// warn, because a host without peers still works.
    pub(super) fn serve_at(&self, address: &str) {
        self.current.lock().addresses.insert(address.into());
        for warning in self.warnings() {
            log::warn!(target: NETWORK, "host {address} {warning}");
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let Current { credentials, addresses, reload_error, .. } = &*self.current.lock();
        let refusals = addresses.iter().filter_map(|it| credentials.check_at(it, self.rule).err());
        let refusals =
            refusals.map(|it| format!("has a certificate that peers refuse, because {it}"));
        let reload_error = reload_error.iter().map(|error| {
            format!("keeps its previous certificate until it restarts, because we {error}")
        });
        refusals.chain(reload_error).collect()
    }

    pub(super) fn connect<'a>(
        &self, mut socket: &'a dyn Stream, address: &str,
    ) -> io::Result<StreamOwned<ClientConnection, &'a dyn Stream>> {
        let config = self.current.lock().credentials.client.clone();
        let name = self.rule.name_at(address)?;
        let mut connection = ClientConnection::new(config, name).map_err(io::Error::other)?;
        connection.complete_io(&mut socket).map_err(explain_handshake)?;
        self.rule.check(connection.peer_certificates().unwrap_or_default())?;
        Ok(StreamOwned::new(connection, socket))
    }

    pub(super) fn accept<'a>(
        &self, mut socket: &'a dyn Stream,
    ) -> io::Result<StreamOwned<ServerConnection, &'a dyn Stream>> {
        let config = self.current.lock().credentials.server.clone();
        let mut connection = ServerConnection::new(config).map_err(io::Error::other)?;
        connection.complete_io(&mut socket).map_err(explain_handshake)?;
        // The CA may also sign certificates for programs that are not replicas.
        self.rule.check(connection.peer_certificates().unwrap_or_default())?;
        Ok(StreamOwned::new(connection, socket))
    }
}

fn explain_handshake(error: io::Error) -> io::Error {
    match error.downcast() {
        Ok(error @ rustls::Error::InvalidCertificate(_)) => {
            invalid(format!("we refuse the peer's certificate, because {}", explain(error)))
        }
        Ok(rustls::Error::InvalidMessage(_)) => invalid("the peer does not use TLS"),
        Ok(error) => invalid(format!("the TLS handshake has failed: {error}")),
        Err(error) => {
            io::Error::new(error.kind(), format!("the TLS handshake was interrupted: {error}"))
        }
    }
}

struct Reloader {
    paths: Arc<Paths>,
    rule: Rule,
    logger: Logger,
    /// The number of days in our last warning, so that we warn once a day.
    days_left: Option<u64>,
}

impl Reloader {
    /// Runs until the last clone of the [`Tls`] is dropped.
    fn run(mut self, watched: &Weak<Mutex<Current>>) {
        let mut has_failed = false;
        while let Some(current) = watched.upgrade() {
            let lifetime = current.lock().credentials.lifetime.clone();
            if let Some(lifetime) = lifetime {
                self.warn_of_expiry(&lifetime);
            }
            let error = self.reload(&current).err().map(|error| error.to_string());
            if let Some(error) = &error {
                self.logger
                    .warn_if_lasting(NETWORK, &format!("was not reloaded, because we {error}"));
            }
            // The files are replaced one after the other, so a single failure means nothing.
            let has_failed_before = replace(&mut has_failed, error.is_some());
            current.lock().reload_error = if has_failed_before { error } else { None };
            drop(current);
            thread::sleep(RELOAD_INTERVAL);
        }
    }

    fn reload(&mut self, current: &Mutex<Current>) -> io::Result<()> {
        let content = self.paths.read()?;
        if content != current.lock().content {
            let renewed = self.paths.verify(&content, self.rule)?;
            let Current { credentials, content: loaded, addresses, .. } = &mut *current.lock();
            for address in addresses.iter().filter(|it| credentials.check_at(it, self.rule).is_ok())
            {
                let checked = renewed.check_at(address, self.rule);
                checked.map_err(|reason| unusable(&self.paths.certificate, reason))?;
            }
            *credentials = renewed;
            *loaded = content;
            self.days_left = None;
            let trusted = loaded.authorities.len();
            log::info!(
                target: NETWORK,
                "{} was loaded again (trusted CAs: {trusted})", self.logger.name()
            );
        }
        Ok(())
    }

    fn warn_of_expiry(&mut self, lifetime: &Range<SystemTime>) {
        const ADVICE: &str = "replace the file. No restart is needed";
        let Ok(left) = lifetime.end.duration_since(SystemTime::now()) else {
            return self
                .logger
                .warn(NETWORK, &format!("has expired, so new connections fail: {ADVICE}"));
        };
        // Tools usually renew a certificate after two thirds of its life, and we give them time.
        let length = lifetime.end.duration_since(lifetime.start).unwrap_or_default();
        let days = left.as_secs() / DAY.as_secs() + 1;
        if left < (length / 4).min(30 * DAY) && self.days_left != Some(days) {
            self.days_left = Some(days);
            let time = if days == 1 { "a day".into() } else { format!("{days} days") };
            self.logger.warn(NETWORK, &format!("expires in less than {time}: {ADVICE}"));
        }
    }
}
