//! All that is sent or stored.

pub(crate) mod discovery;
pub(crate) mod entry;
pub(crate) mod identity;
pub(crate) mod message;
pub(crate) mod meta;
pub(crate) mod packet;
pub(crate) mod snapshot;
pub(crate) mod stats;
