//! Replaces the `tls` module when the `tls` feature is off. Its types have no values, so the rest
//! of the crate compiles unchanged and can never reach an encrypted path.

use little_raft_node_logic::error::{Error, ErrorKind};
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::SystemTime;

/// Exported so that a program compiles with or without the feature `tls`.
#[derive(Clone, Debug)]
pub enum Tls {}

#[derive(Debug)]
pub(crate) enum TlsSession {}

impl Tls {
    /// Always fails, with an error that explains how to enable TLS.
    pub fn open(
        _ca: impl AsRef<Path>, _certificate: impl AsRef<Path>, _key: impl AsRef<Path>,
    ) -> Result<Tls, Error> {
        let error = "this program was built without TLS: add `features = [\"tls\"]` to \
                       `little_raft_node` in Cargo.toml";
        Err(Error::new(ErrorKind::InvalidConfig, error))
    }

    pub(crate) fn check_node(&self) -> Result<(), Error> {
        match *self {}
    }

    pub(crate) fn expires_at(&self) -> Option<SystemTime> {
        match *self {}
    }

    pub(crate) fn accept(&self) -> io::Result<Box<TlsSession>> {
        match *self {}
    }

    pub(crate) fn connect(&self, _address: &str) -> io::Result<Box<TlsSession>> {
        match *self {}
    }
}

impl TlsSession {
    pub(crate) fn read(
        &mut self, _socket: &mut (impl Read + Write), _to: &mut [u8],
    ) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn write(
        &mut self, _socket: &mut (impl Read + Write), _bytes: &[u8],
    ) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn flush(&mut self, _socket: &mut impl Write) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn is_node(&self) -> bool {
        match *self {}
    }
}
