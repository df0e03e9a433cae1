//! The generated protobuf types, and the limits of the gRPC transport.

pub use treering_client::wire::{CHANGES_GAP_REASON, OLDEST_VERSION_KEY, WATCH_GAP_REASON};
pub use treering_client::wire::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, ROW_OVERHEAD_BYTES, is_dynamodb_name,
};
pub use treering_client::wire::{MESSAGE_BYTES_MAX, SmallCodec};
pub use treering_client::wire::{Operation, Outcome, PipeRequest, PipeResponse};
pub use treering_client::wire::{PREFIX_BYTES, REQUEST_ID_TAG, parse_prefix, prefix};

/// The public API: the client crate's messages and stubs, and the server stubs.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from the .proto files")]
pub mod v1 {
    pub use treering_client::proto::*;

    include!("../../generated/treering.v1.rs");
}

/// The API between nodes.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from the .proto files")]
pub mod peer {
    include!("../../generated/treering.peer.v1.rs");
}

/// The encoded descriptors of the `.proto` files, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("../../generated/descriptors.bin");

/// The maximum number of concurrent calls on one connection. Clients queue further calls.
pub(crate) const CALL_COUNT_MAX: u32 = 1024;
/// The calls that a connection may cancel before the node has accepted them, as during a pause.
/// More close the connection, because each holds memory.
pub const CANCELLED_CALL_COUNT_MAX: usize = 4 * CALL_COUNT_MAX as usize;
