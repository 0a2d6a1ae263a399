//! The messages and services generated from the files in `proto`, and helpers for gRPC's framing.
#![allow(missing_docs, clippy::all, clippy::pedantic)]

use bytes::{BufMut, Bytes};
use prost::Message;
use std::marker::PhantomData;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// etcd's main API.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// gRPC's standard health check.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// kv's own service for operators, and what the nodes keep in their logs and files.
pub mod kv {
    tonic::include_proto!("kv");
}

/// Each gRPC message is preceded by a one-byte compression flag and a four-byte length.
pub(crate) const GRPC_PREFIX: usize = 5;

/// Encodes a message with its gRPC prefix.
pub(crate) fn grpc_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(GRPC_PREFIX + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    message.encode_raw(&mut frame);
    frame.into()
}

/// The length, including the prefix, of the message at the beginning of `start`. Returns `None` if
/// the prefix has not fully arrived.
pub(crate) fn grpc_frame_length(start: &[u8]) -> Option<usize> {
    let [_compression, length @ ..] = *start.first_chunk::<GRPC_PREFIX>()?;
    Some(GRPC_PREFIX.saturating_add(u32::from_be_bytes(length) as usize))
}

/// tonic's protobuf codec with smaller initial buffers. By default, every call allocates two 8 KB
/// buffers. Most calls need far less, and small buffers are faster to allocate.
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

/// The initial size of each buffer, which fits a small put or get. It grows when needed.
const FIRST_BUFFER: usize = 512;
/// A stream flushes its messages at this many bytes, even if more are ready. This is tonic's
/// default.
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
