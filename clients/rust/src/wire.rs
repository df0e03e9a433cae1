//! Transport limits, the message codec and the `Pipe` messages that the client and the server
//! share.

mod pipe;

pub use self::pipe::{Operation, Outcome, PipeRequest, PipeResponse};

use crate::proto::kv_client::KvClient;
use prost::Message;
use std::marker::PhantomData;
use tonic::codec::{BufferSettings, Codec};
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

/// The maximum size of an encoded gRPC message.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The HTTP/2 flow-control window of a connection.
///
/// A small frame takes more memory than its length, so `h2` closes a connection once its unread
/// small frames take more than half of the window (about 140,000 frames). Most clients send one
/// frame per message. A client that is thousands of messages ahead must be blocked by its stream's
/// window before it reaches that limit. This size has room for 4 such streams.
pub const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// The maximum size of an HTTP/2 frame. Each frame costs a system call, and the default of 16 KiB
/// holds only about 100 small responses.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;

/// The request header with the id of the cluster that the caller expects to reach.
pub const CLUSTER_HEADER: &str = "treering-cluster";

/// The `ErrorInfo` reason of a watch whose changes are no longer retained. It is not an
/// `ErrorReason`, because callers may match on all variants of that enum.
pub const WATCH_GAP_REASON: &str = "WATCH_GAP";

/// The `ErrorInfo` reason of a change stream that cannot continue without omitting changes.
pub const CHANGES_GAP_REASON: &str = "CHANGES_GAP";

/// The `ErrorInfo` metadata key of [`WATCH_GAP_REASON`] with the oldest available version.
pub const OLDEST_VERSION_KEY: &str = "oldest_version";

/// Length of the prefix before each gRPC message: a compression flag and the length.
pub const PREFIX_BYTES: usize = 5;

/// The memory that a node reserves for each row of a group or a bulk load, beyond its encoded size.
pub const ROW_OVERHEAD_BYTES: usize = 768;

/// The protobuf tag of `PipeRequest::id`.
pub const REQUEST_ID_TAG: u8 = 0x08;

/// Returns whether a raft keyspace of this name holds DynamoDB tables. Applying the metadata log
/// depends on the result, so it must be the same in all versions.
pub fn is_dynamodb_name(name: &str) -> bool {
    name == "dynamodb" || name.starts_with("dynamodb-")
}

/// Returns the prefix for a message of `length` bytes.
#[inline]
pub fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = (length as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Returns the compression flag and the length in the prefix that `bytes` start with, or `None` if
/// it is incomplete.
#[inline]
pub fn parse_prefix(bytes: &[u8]) -> Option<(u8, usize)> {
    let [compressed, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
    Some((compressed, u32::from_be_bytes(length) as usize))
}

/// Returns a stub of the `Kv` service that accepts responses up to [`MESSAGE_BYTES_MAX`].
pub fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The prost codec with small initial buffers. Allocating the default 8 KiB for every message
/// would take about 5% of a call's time.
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
