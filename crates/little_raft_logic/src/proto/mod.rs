//! Everything that is sent or stored, as plain data.

pub mod frame;
pub mod handshake;
pub mod log;
pub mod message;
pub mod status;
