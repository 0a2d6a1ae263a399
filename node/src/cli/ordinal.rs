//! Derives a node's ID from its host name, which is how the pods of a StatefulSet tell themselves
//! apart.

use std::io;

/// Returns the number at the end of this machine's host name, such as 2 for `queue-2.example.com`.
/// If the environment variable `HOSTNAME` is set, we use that as the name.
///
/// # Errors
/// If the name does not end with a hyphen and a number.
pub fn ordinal() -> io::Result<usize> {
    let name = std::env::var("HOSTNAME").ok();
    #[cfg(unix)]
    let name = name.or_else(|| Some(rustix::system::uname().nodename().to_str().ok()?.into()));
    let name = name.unwrap_or_default();
    let host = name.split('.').next().unwrap_or_default();
    let number = host.rsplit_once('-').and_then(|(_, number)| number.parse().ok());
    let text = format!("the host name {name:?} does not end with a number, as \"queue-2\" does");
    number.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, text))
}
