//! The released methods that record requests in [`Metrics`].

use crate::node::monitoring::metrics::Metrics;
use std::sync::Arc;
use std::time::Duration;
use treering_dataplane::metrics::{CallMetrics, Method};

#[doc(hidden)]
impl Metrics {
    pub fn begin(&self) -> Duration {
        self.calls.begin()
    }

    pub fn end(&self, method: Method, started_at: Duration, is_ok: bool) {
        self.calls.end(method, started_at, is_ok);
    }

    pub fn count_direct_reads(&self, count: usize) {
        self.calls.count_direct_reads(count);
    }
}

#[doc(hidden)]
impl AsRef<Arc<CallMetrics>> for Metrics {
    fn as_ref(&self) -> &Arc<CallMetrics> {
        &self.calls
    }
}
