//! Overload limits of the engine, and the error that reports them.

use crate::request::RequestError;

/// The maximum number of client requests in flight in one engine. Each takes a few kilobytes.
pub(crate) const REQUEST_COUNT_MAX: usize = 50_000;

/// Returns the maximum number of store calls and replica jobs in flight in one of `engine_count`
/// engines. Beyond it, requests from peers are dropped, because their retransmissions would only
/// add to the backlog. Peers retry or use another replica.
pub(crate) fn backlog_count_max(engine_count: usize) -> usize {
    // A hot tablet needs more than an equal share.
    100_000 / engine_count.min(8)
}

/// The response to a request that cannot be served now but is likely to succeed soon.
pub(crate) const OVERLOADED: RequestError = RequestError::Overloaded { retry_after_ms: 50 };
