//! Retransmission timing, retry ages, and the clock check for writes.

use crate::protocol::EngineContext;
use crate::request::RequestError;
use crate::version::Conflict;

/// The interval at which the parts check their timeouts.
pub(crate) const TICK_US: u64 = 20_000;
/// The tokens of the engine's timers: the tick, and the end of a throttled copy's delay.
pub(crate) const TICK_TOKEN: u64 = 0;
pub(crate) const COPY_TOKEN: u64 = 1;

/// How long to wait for a response before retransmitting a request.
pub(crate) const RESEND_US: u64 = 200_000;
/// After this long without enough responses, a read asks every replica that has not responded.
pub(crate) const HEDGE_DELAY_US: u64 = 40_000;

/// Returns the time of a read's next retransmission, allowing for the current queueing delay.
#[inline]
pub(crate) fn read_resend_us(cx: &EngineContext<'_>, after_us: u64, timeout_ms: u32) -> u64 {
    cx.now.steady_us + after_us + cap_queueing_delay_us(cx.budgets.read_delay_us(), timeout_ms)
}

/// Caps the queueing delay that a request allows for, so that it has time to retransmit.
pub(crate) fn cap_queueing_delay_us(delay_us: u64, timeout_ms: u32) -> u64 {
    delay_us.min(u64::from(timeout_ms) * 1000 / 3)
}

/// Returns the age of an operation that was `arrival_age_ms` old when it arrived at `arrived_us`.
pub(crate) fn age_ms(arrival_age_ms: Option<u32>, arrived_us: u64, now_us: u64) -> u32 {
    let local_ms = u32::try_from(now_us.saturating_sub(arrived_us) / 1000).unwrap_or(u32::MAX);
    arrival_age_ms.unwrap_or(0).saturating_add(local_ms)
}

/// Returns an error if the keyspace is last-writer-wins and this node's clock is too skewed to
/// order writes.
pub(crate) fn clock_error(cx: &EngineContext<'_>) -> Option<RequestError> {
    let is_last_writer_wins = cx.keyspace().settings().conflict == Conflict::LastWriterWins;
    let (steady_us, wall_ms) = (cx.now.steady_us, cx.now.wall_ms());
    (is_last_writer_wins && !cx.peers.can_trust_clock(steady_us, wall_ms))
        .then(|| RequestError::ClockSkew { skew_ms: cx.peers.skew_ms(steady_us, wall_ms) })
}
