//! When an operation may find a value with a TTL, and when it may find it expired.

use crate::request::VersionedValue;
use crate::sim::raft::history::Call;
use crate::sim::run::wall_ms;

/// The error of the time by which a node decides expiry, if no clock jumps.
const SLACK_MS: u64 = 20;

/// The accuracy of the cluster time during a run.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim::raft) struct Clock {
    /// By how much it has lagged, or `None` if clocks have jumped.
    pub(in crate::sim::raft) lag_ms: Option<u64>,
}

impl Clock {
    /// Returns whether a node may consider `value` expired by the simulated time `at_us`.
    pub(super) fn may_expire(self, value: Option<&VersionedValue>, at_us: u64) -> bool {
        value
            .and_then(|it| it.expires)
            .is_some_and(|it| self.lag_ms.is_none() || it <= wall_ms(at_us) + SLACK_MS)
    }

    /// Returns what `call` may find for a key that has `value`.
    pub(super) fn views<'a>(
        self,
        value: Option<&'a VersionedValue>,
        call: &Call,
    ) -> impl Iterator<Item = Option<&'a VersionedValue>> + use<'a> {
        let expiry = value.and_then(|it| it.expires).zip(self.lag_ms);
        let may_live = expiry
            .is_none_or(|(at_ms, lag_ms)| wall_ms(call.begin_us) <= at_ms + SLACK_MS + lag_ms);
        may_live
            .then_some(value)
            .into_iter()
            .chain(self.may_expire(value, call.end_us).then_some(None))
    }

    /// Returns whether the nodes may have measured `span_ms` during `elapsed_us`.
    pub(super) fn may_measure(self, span_ms: u64, elapsed_us: u64) -> bool {
        self.lag_ms.is_none_or(|lag_ms| span_ms <= elapsed_us / 1000 + lag_ms + SLACK_MS)
    }
}
