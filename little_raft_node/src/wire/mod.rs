//! What travels between nodes and clients, and how: values as bytes, frames, and connections.

pub(crate) mod connection;
pub(crate) mod encoding;
pub(crate) mod frames;
pub(crate) mod nesting;
pub(crate) mod network;
pub(crate) mod reminder;
pub(crate) mod status;
pub(crate) mod survey;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
pub(crate) mod transport;
pub(crate) mod values;
