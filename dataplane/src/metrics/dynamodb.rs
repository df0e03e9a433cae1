//! The metrics of DynamoDB requests.

use crate::base::wire::v1::ErrorReason;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use std::time::Duration;
use treering_dynamodb::{ErrorClass, Reply};

type Label = (&'static str, &'static str);

/// The series of an operation appear with its first request.
pub(super) struct DynamoDbMetrics {
    latencies: Family<[Label; 1], Histogram>,
    errors: Family<[Label; 2], Counter>,
}

impl DynamoDbMetrics {
    pub(super) fn register(registry: &mut Registry) -> DynamoDbMetrics {
        // Bucket bounds double from 64 us to about 8 s.
        let latencies: Family<_, Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(64e-6, 2.0, 18)));
        let errors = Family::default();
        let help = "Latency of DynamoDB requests in seconds, including failed ones";
        registry.register_with_unit("dynamodb_request", help, Unit::Seconds, latencies.clone());
        let help = "DynamoDB requests that failed, by error type; the operation is none if the \
            headers were refused";
        registry.register("dynamodb_errors", help, errors.clone());
        DynamoDbMetrics { latencies, errors }
    }

    pub(super) fn observe(&self, operation: &'static str, reply: &Reply, latency: Duration) {
        self.latencies.get_or_create(&[("operation", operation)]).observe(latency.as_secs_f64());
        self.count_error(operation, reply);
    }

    /// Counts the error of `reply`, if it has one.
    pub(super) fn count_error(&self, operation: &'static str, reply: &Reply) {
        if let Some(error) = reply.error() {
            self.errors.get_or_create(&[("operation", operation), ("error", error)]).inc();
        }
    }
}

/// Returns the nearest gRPC error.
pub(super) fn reason_of(reply: &Reply) -> Option<ErrorReason> {
    Some(match reply.error_class()? {
        ErrorClass::Invalid => ErrorReason::Invalid,
        ErrorClass::NotAllowed => ErrorReason::NotAllowed,
        ErrorClass::Overloaded => ErrorReason::Overloaded,
        ErrorClass::Unavailable => ErrorReason::Unavailable,
        ErrorClass::UnknownOutcome => ErrorReason::UnknownOutcome,
    })
}
