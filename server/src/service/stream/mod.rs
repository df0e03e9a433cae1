//! Reads and writes the messages of streaming gRPC calls.

#[cfg(any(test, feature = "fuzz"))]
pub(super) mod chunks;
pub(super) mod framing;
pub(super) mod outbox;
