//! Rides out a shortage of file descriptors.

use crate::{now, thread};
use std::io;
use std::time::Duration;

/// Opens a file or a directory, and waits if the process has run out of file descriptors. A burst
/// of clients can use them up, and that must not stop the replicas of a whole cluster.
pub fn open_patiently<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    /// `ENFILE` and `EMFILE`, which have these numbers on every Unix.
    const OUT_OF_DESCRIPTORS: [Option<i32>; 2] = [Some(23), Some(24)];
    /// `PAUSE` and `PATIENCE` are arbitrary. After a minute, the cause is more likely a leak than a
    /// burst.
    const PAUSE: Duration = Duration::from_millis(10);
    const PATIENCE: Duration = Duration::from_secs(60);
    let began = now();
    loop {
        let result = open();
        let code = result.as_ref().err().and_then(io::Error::raw_os_error);
        if !cfg!(unix) || !OUT_OF_DESCRIPTORS.contains(&code) || now() - began > PATIENCE {
            return result;
        }
        thread::sleep(PAUSE);
    }
}
