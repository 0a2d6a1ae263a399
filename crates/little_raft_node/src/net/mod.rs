//! Sockets, TLS and other transports. They move bytes, and decide nothing about them.

pub(crate) mod connection;
pub(crate) mod network;
pub(crate) mod pipe;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
pub(crate) mod transport;
