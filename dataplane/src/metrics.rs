//! The Prometheus metrics that are updated as requests complete.

#[cfg(feature = "dynamodb")]
mod dynamodb;
mod errors;

use crate::base::clock::Clock;
use crate::base::wire::v1::Error;
use errors::ErrorCounters;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use std::time::Duration;

/// The `method` label of the request latency histogram.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Method {
    /// A read of one key.
    Get,
    /// A put, a delete or a batch.
    Write,
    /// A read of several keys.
    MultiGet,
    /// One page of a scan.
    Scan,
}

/// An index into [`METHODS`]. It also covers the methods that the released [`Method`] lacks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MethodLabel(usize);

impl MethodLabel {
    pub(crate) const TRANSACT: MethodLabel = MethodLabel(4);
    /// One request of a change stream to a tablet.
    pub(crate) const CHANGES: MethodLabel = MethodLabel(5);
}

impl From<Method> for MethodLabel {
    fn from(method: Method) -> MethodLabel {
        MethodLabel(method as usize)
    }
}

const METHODS: [&str; 6] = ["get", "write", "multi_get", "scan", "transact", "changes"];

/// The latencies and errors of a node's requests.
pub struct CallMetrics {
    /// The latency histograms of successful and failed requests, indexed by [`MethodLabel`].
    latencies: Vec<[Histogram; 2]>,
    errors: ErrorCounters,
    pipe_direct_reads: Counter,
    #[cfg(feature = "dynamodb")]
    dynamodb: dynamodb::DynamoDbMetrics,
    clock: Clock,
}

impl CallMetrics {
    /// Creates the metrics, and adds them to `registry`.
    pub fn register(registry: &mut Registry, clock: Clock) -> CallMetrics {
        // Bucket bounds double from 16 us to about 8 s.
        let family: Family<[(&str, &str); 2], Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(16e-6, 2.0, 20)));
        let histogram =
            |name, outcome| family.get_or_create(&[("method", name), ("outcome", outcome)]).clone();
        let latencies =
            METHODS.map(|name| ["ok", "error"].map(|outcome| histogram(name, outcome))).to_vec();
        registry.register_with_unit(
            "call",
            "Latency of client requests in seconds, by method and outcome; scans are timed per \
             page",
            Unit::Seconds,
            family,
        );
        let errors = ErrorCounters::register(registry);
        let pipe_direct_reads = Counter::default();
        let help = "Reads on Pipe streams that were served directly from memory; these are not \
            included in treering_call_seconds";
        registry.register("pipe_direct_reads", help, pipe_direct_reads.clone());
        CallMetrics {
            latencies,
            errors,
            pipe_direct_reads,
            #[cfg(feature = "dynamodb")]
            dynamodb: dynamodb::DynamoDbMetrics::register(registry),
            clock,
        }
    }

    /// Returns the start time of a request, to be passed to [`CallMetrics::end`].
    pub fn begin(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Records the latency and outcome of a request that started at `started_at`.
    pub fn end(&self, method: Method, started_at: Duration, is_ok: bool) {
        self.observe(method.into(), started_at, is_ok);
    }

    /// Like [`CallMetrics::end`], for any method. It also counts the reason of a failure.
    pub(crate) fn end_with(
        &self,
        method: impl Into<MethodLabel>,
        started_at: Duration,
        error: Option<&Error>,
    ) {
        self.observe(method.into(), started_at, error.is_none());
        self.count_error(error);
    }

    /// Like [`CallMetrics::end`], for `count` requests that have succeeded together.
    pub(crate) fn end_all(&self, method: Method, started_at: Duration, count: usize) {
        let seconds = self.clock.elapsed().saturating_sub(started_at).as_secs_f64();
        let [histogram, _] = &self.latencies[MethodLabel::from(method).0];
        (0..count).for_each(|_| histogram.observe(seconds));
    }

    /// Like [`CallMetrics::end_with`], for a DynamoDB request. It also counts as the nearest gRPC
    /// call, so that the same alerts and charts cover both.
    #[cfg(feature = "dynamodb")]
    pub(crate) fn end_dynamodb(
        &self,
        call: &treering_dynamodb::Call<'_>,
        reply: &treering_dynamodb::Reply,
        started_at: Duration,
    ) {
        let method = match call.name() {
            "Query" | "Scan" => Method::Scan.into(),
            "BatchGetItem" | "TransactGetItems" => Method::MultiGet.into(),
            "GetRecords" => MethodLabel::CHANGES,
            "TransactWriteItems" | "ExecuteTransaction" => MethodLabel::TRANSACT,
            _ if call.may_write() => Method::Write.into(),
            _ => Method::Get.into(),
        };
        let reason = dynamodb::reason_of(reply).inspect(|reason| self.errors.count(*reason));
        self.observe(method, started_at, reason.is_none());
        self.dynamodb.observe(call.name(), reply, self.clock.elapsed().saturating_sub(started_at));
    }

    /// Counts the error, if any, of a DynamoDB request that has ended with its headers.
    #[cfg(feature = "dynamodb")]
    pub(crate) fn count_dynamodb_refusal(&self, reply: &treering_dynamodb::Reply) {
        if let Some(reason) = dynamodb::reason_of(reply) {
            self.errors.count(reason);
        }
        self.dynamodb.count_error("none", reply);
    }

    /// Counts the reason of a request's error, if it has one.
    pub(crate) fn count_error(&self, error: Option<&Error>) {
        if let Some(error) = error {
            self.errors.count(error.reason());
        }
    }

    fn observe(&self, method: MethodLabel, started_at: Duration, is_ok: bool) {
        let latency = self.clock.elapsed().saturating_sub(started_at);
        self.latencies[method.0][usize::from(!is_ok)].observe(latency.as_secs_f64());
    }

    /// Counts reads on a `Pipe` stream that were served directly from memory.
    pub fn count_direct_reads(&self, count: usize) {
        self.pipe_direct_reads.inc_by(count as u64);
    }

    /// Returns the number of reads that [`CallMetrics::count_direct_reads`] has counted.
    pub fn direct_read_count(&self) -> u64 {
        self.pipe_direct_reads.get()
    }

    /// Returns each method's latency histograms of successful and of failed requests.
    pub fn latencies(&self) -> impl Iterator<Item = (&'static str, &[Histogram; 2])> {
        METHODS.into_iter().zip(&self.latencies)
    }
}
