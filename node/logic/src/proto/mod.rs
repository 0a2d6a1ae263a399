//! Everything that nodes and clients send or store, as plain data types.

pub mod frame;
pub mod handshake;
pub mod log;
pub mod message;
pub mod status;
