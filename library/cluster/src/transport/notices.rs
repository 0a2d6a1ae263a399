//! What is wrong with a host's connections. Each of its groups shows that in its health.

use crate::util::logger::Logger;

/// The most refused connections that we list in the health, so that a port scan cannot bury the
/// other warnings. The log has the rest.
const MAX_REFUSALS: usize = 8;

pub(crate) const SECRET_IS_OPTIONAL: &str = "lets in peers without a secret, so anybody who can \
    reach it can read and change all data: once all hosts have the secret, take `none` out of \
    RAFT_SECRET, and restart them one at a time";

pub(crate) struct Notices {
    /// For connections that either side has refused. Strangers can cause any number of these
    /// warnings, so they have a rate limit of their own.
    pub(crate) refusals: Logger,
    /// Whether the host is reachable from other machines, and lets in peers without its secret,
    /// because its list of secrets includes `none`.
    pub(crate) is_secret_optional: bool,
    /// Says what is wrong with the host's certificate.
    pub(crate) certificate: Box<dyn Fn() -> Vec<String> + Send + Sync>,
}

impl Notices {
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.refusals.recent();
        warnings.truncate(MAX_REFUSALS);
        warnings.extend(self.is_secret_optional.then(|| SECRET_IS_OPTIONAL.into()));
        warnings.extend((self.certificate)());
        warnings
    }
}
