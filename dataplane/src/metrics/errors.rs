//! The counters of failed requests, by reason.

use crate::base::wire::v1::ErrorReason;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// One counter for each [`ErrorReason`], indexed by its number.
pub(super) struct ErrorCounters(Vec<Counter>);

impl ErrorCounters {
    /// Creates every series at 0, so that `rate` includes the first error.
    pub(super) fn register(registry: &mut Registry) -> ErrorCounters {
        let family = Family::<[(&str, String); 1], Counter>::default();
        let reasons = (0..).map_while(|number| ErrorReason::try_from(number).ok());
        let counters = reasons.map(|reason| {
            let name = reason.as_str_name().trim_start_matches("ERROR_REASON_").to_lowercase();
            family.get_or_create(&[("reason", name)]).clone()
        });
        let counters = ErrorCounters(counters.collect());
        let help = "Requests in treering_call_seconds that failed, and DynamoDB requests with \
            refused headers, by error reason; a read of several keys counts once if any key failed";
        registry.register("call_errors", help, family);
        counters
    }

    pub(super) fn count(&self, reason: ErrorReason) {
        if let Some(counter) = self.0.get(reason as usize) {
            counter.inc();
        }
    }
}
