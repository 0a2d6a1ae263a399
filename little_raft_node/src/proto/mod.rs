//! Everything that is sent or stored, as plain data.

pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod log;
pub(crate) mod message;
pub(crate) mod status;
