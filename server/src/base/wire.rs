//! The messages of the `.proto` files, and how they are put on the wire.

use prost::Message;
use std::marker::PhantomData;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// What clients and operators say.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    reason = "made from the .proto files, which have the comments"
)]
pub mod v1 {
    tonic::include_proto!("treering.v1");
}

/// What nodes say to each other.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    reason = "made from the .proto files, which have the comments"
)]
pub(crate) mod peer {
    tonic::include_proto!("treering.peer.v1");
}

/// The `.proto` files, for servers that show what they offer.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Largest message: a batch of large values.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// What all streams of a connection may send before somebody reads it.
///
/// HTTP/2 counts bytes, but a small frame takes more memory than its bytes, so `h2` closes a connection whose unread small frames take more than half of this: some 140,000 of them. A client that puts each message into a frame of its own, as most do,
/// and is thousands of messages ahead of the node, is to be held up by the window of its stream, and not cut off; four such streams fit on a connection.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// Largest frame of HTTP/2. Each leaves by a system call of its own, and the usual 16 KiB hold only a hundred small answers.
pub(crate) const FRAME_BYTES_MAX: u32 = 128 << 10;

/// Calls of one connection that are in work at once; a client holds back the others.
pub(crate) const CALL_COUNT_MAX: u32 = 1024;

/// The usual codec with buffers for small messages: 8 KiB for each of them would be a twentieth of a call's time.
#[derive(Clone, Copy, Debug)]
pub struct SmallCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallCodec<T, U> {
    fn default() -> Self {
        SmallCodec(PhantomData)
    }
}

impl<T, U> Codec for SmallCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(512, 32 << 10))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(512, 32 << 10))
    }
}
