//! Reads and writes the messages of streaming gRPC calls.

#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod chunks;
pub mod framing;
pub(crate) mod outbox;
