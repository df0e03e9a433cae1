//! Reads and writes the messages of streaming gRPC calls.

pub(super) mod framing;
pub(super) mod outbox;
