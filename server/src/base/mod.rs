//! The lowest layer of the server: protobuf types, the clock, errors and small utilities.

pub mod text;

pub use treering_dataplane::base::{clock, error};
#[doc(hidden)]
pub use treering_dataplane::base::{planted, spare_blocks};

/// The generated protobuf types, and the limits of the gRPC transport.
pub mod wire {
    pub use treering_dataplane::base::wire::{DESCRIPTORS, MESSAGE_BYTES_MAX, SmallCodec, v1};
}
