//! The messages of all protocols, generated from the files in `proto`.
#![allow(missing_docs, clippy::all, clippy::pedantic)]

use bytes::{BufMut, Bytes};
use prost::Message;
use std::marker::PhantomData;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// The API of etcd.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Its locks.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// Its elections.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// The health check of gRPC.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// kv's own service for operators, and what the nodes keep in their logs and files.
pub mod kv {
    tonic::include_proto!("kv");
}

/// Before each message of gRPC stand a byte for its compression, and four for its length.
pub(crate) const GRPC_PREFIX: usize = 5;

/// A message as gRPC sends it.
pub(crate) fn grpc_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(GRPC_PREFIX + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    message.encode_raw(&mut frame);
    frame.into()
}

/// The bytes of the message with which this begins, with its prefix. None if that is not there yet.
pub(crate) fn grpc_frame_length(start: &[u8]) -> Option<usize> {
    let [_compression, length @ ..] = *start.first_chunk::<GRPC_PREFIX>()?;
    Some(GRPC_PREFIX.saturating_add(u32::from_be_bytes(length) as usize))
}

/// Reads and writes the messages of a call. By default, each call begins with two buffers of 8 KB.
/// Most need far less, and small ones are faster to allocate.
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

/// The size of a buffer at first. It grows if a message needs more.
const FIRST_BUFFER: usize = 512;
/// A stream sends its messages when they have so many bytes together, even if more are ready.
const SEND_AFTER: usize = 32 << 10;

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        SmallBuffers(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBuffers<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(FIRST_BUFFER, SEND_AFTER))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(FIRST_BUFFER, SEND_AFTER))
    }
}
