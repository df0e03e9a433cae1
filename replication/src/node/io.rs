//! The clock, the timers and the outputs of one shard.

use crate::protocol::{Now, Outputs, Ticket, Timers};
use crate::storage::StoreRequest;

/// Tokens for the control shard's own store requests and timers.
pub(super) const LOAD_TOKEN: u64 = 1;
pub(super) const INCARNATION_TOKEN: u64 = 2;
pub(super) const HEARTBEAT_TOKEN: u64 = 3;
pub(super) const SAVE_TOKEN: u64 = 4;
/// For store requests whose result is ignored.
pub(super) const DETACHED_TOKEN: u64 = 5;
pub(super) const RESHARD_TOKEN: u64 = 6;
pub(super) const GOSSIP_TOKEN_BASE: u64 = 1 << 32;

#[derive(Debug, Default)]
pub(super) struct Io {
    /// The time of the current burst.
    pub(super) now: Now,
    pub(super) timers: Timers,
    pub(super) outputs: Outputs,
}

impl Io {
    /// Sets a timer that belongs to no engine.
    pub(super) fn wake_after(&mut self, after_us: u64, token: u64) {
        let deadline_us = self.now.steady_us.saturating_add(after_us);
        self.timers.set(deadline_us, Ticket { keyspace: None, token });
    }

    /// Queues a store request that belongs to no engine.
    pub(super) fn request_store(&mut self, token: u64, request: StoreRequest) {
        self.outputs.request_store(Ticket { keyspace: None, token }, request);
    }

    pub(super) fn take_due_timer(&mut self) -> Option<Ticket> {
        self.timers.take_due(self.now.steady_us)
    }
}
