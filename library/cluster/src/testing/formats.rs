//! Not part of the public API. It lets the fuzzer produce our formats, without a second copy of them.
//!
//! Packets and frames are described through serde, by the names of their variants and fields.

pub use crate::endpoint::wire::AnyEnvelope;
pub use crate::storage::applied::to_line;
pub use crate::storage::wal::record::edit_sector;
pub use crate::transport::tcp::frame::encode_frame;
pub use crate::transport::tcp::noise::send_encrypted;

use crate::protocol::discovery::Header;
use crate::protocol::message::PeerMessage;
use serde::{Deserialize, Serialize};

/// A packet of a `Handle` is a header and a message, both in postcard.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AnyHeader(Header);

/// See [`AnyHeader`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AnyMessage(PeerMessage);
