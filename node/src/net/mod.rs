//! Sockets, TLS and other transports. This layer only moves bytes, and leaves their meaning to the
//! logic.

pub(crate) mod connection;
pub(crate) mod network;
pub(crate) mod pipe;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
pub(crate) mod transport;
