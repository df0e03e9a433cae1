//! Makes the writes of a batch safe to retry one by one.
//!
//! The writes of a batch succeed or fail independently, and a retry usually holds only some of
//! them. So each has its own operation id, and its own age once it may have been applied.

use crate::base::planted::{Bug, planted};
use crate::version::OperationId;

/// Returns the operation id of the write at `index` in a batch with the id `batch`.
pub fn batch_operation(batch: OperationId, index: usize) -> OperationId {
    batch.offset(index)
}

/// The options that identify one attempt of a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Attempt {
    /// The [`Write::operation`](crate::request::Write::operation).
    pub operation: OperationId,
    /// The [`Write::age_ms`](crate::request::Write::age_ms).
    pub age_ms: Option<u32>,
}

/// The attempts of one write that has not been acknowledged yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Attempts {
    operation: OperationId,
    /// When the first attempt that may have been applied was sent.
    uncertain_since_ms: Option<u64>,
    /// An attempt before the latest one may have been applied.
    is_retry: bool,
}

impl Attempts {
    /// Creates the state of a write that has not been sent.
    pub fn new(operation: OperationId) -> Attempts {
        Attempts { operation, uncertain_since_ms: None, is_retry: false }
    }

    /// Starts an attempt at `now_ms` on a monotonic clock. Unless [`Attempts::on_rejected`]
    /// follows, it counts as possibly applied.
    pub fn begin(&mut self, now_ms: u64) -> Attempt {
        let age_ms = self.uncertain_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms) + 1);
        self.is_retry = age_ms.is_some();
        self.uncertain_since_ms.get_or_insert(now_ms);
        if self.is_retry && planted(Bug::BatchRetryRenumbered) {
            self.operation.0 ^= 1 << 62;
        }
        let age_ms = age_ms.map(|age_ms| age_ms.try_into().unwrap_or(u32::MAX));
        Attempt { operation: self.operation, age_ms }
    }

    /// Records that the latest attempt had no effect. That proves nothing about earlier ones.
    pub fn on_rejected(&mut self) {
        if !self.is_retry {
            self.uncertain_since_ms = None;
        }
    }

    /// Returns true if any attempt may have been applied.
    pub fn is_uncertain(&self) -> bool {
        self.uncertain_since_ms.is_some()
    }
}
