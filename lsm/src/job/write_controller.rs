//! Write throttling: delays writes in proportion to their size when flushes or compactions fall
//! behind.
//!
//! Writes are not delayed while the L0 table count and the compaction debt are below their soft
//! limits. Above a soft limit, the delay per byte grows quadratically up to its maximum at the hard
//! limit. Writers therefore settle at the rate that compaction can sustain, instead of alternating
//! between full speed and a stall. This module never stops writes. They stall only when no memtable
//! is free, or to wait for disk space.
//!
//! Three conditions increase the delay:
//!
//! - Disk space is running out while garbage is being collected (see [`space`](super::space)).
//! - While reads are active, the L0 limits are lower, because each L0 table adds a filter probe to
//!   every read and compacting it competes with readers for CPU. Without filters, each L0 table
//!   costs every read a block search until the table is gone. The limits are then lower still, and
//!   tables that are being compacted also count.
//! - While the last available memtable is active, each byte is delayed by at least the time that
//!   the previous flush took per byte, or half of it while 2 flushes run. Otherwise writers would
//!   fill the memtable and stall until the flush finishes. The current flush may be slower than the
//!   previous one, so in the last 1/8 of the memtable the delay quadruples whenever the free space
//!   halves. Each half then takes twice as long to fill as the one before, until every write
//!   sleeps. Delaying 50 writes by 2 ms each is better than delaying one by 100 ms.
//!
//! Delays accumulate until they reach [`SLEEP_MIN`]. The writer then sleeps without holding a lock.

use crate::base::options::MEMTABLE_COUNT_MAX;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Minimum sleep, which trades the number of delayed writes against the length of each delay.
/// Compared with 1 ms, this value halves the worst p99.9 latency of full-speed overwrites and
/// doubles the p99.99 latency, at the same throughput.
pub const SLEEP_MIN: Duration = Duration::from_millis(2);
/// Maximum sleep for one write.
pub const SLEEP_MAX: Duration = Duration::from_millis(5);
/// Delay per byte at the hard limit, which corresponds to about 1 MiB/s.
const NANOS_PER_BYTE_MAX: f64 = 1000.0;
/// Cap on the flush time per byte that is multiplied by the urgency. The rate of a tiny flush is
/// not representative. Also, writers learn of a persistently failing flush only once the memtable
/// is full, so filling it must not take too long.
const URGENT_PICOS_MAX: u64 = 20_000;

/// Measures how far compaction has fallen behind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// Number of L0 tables in the keyspace whose L0 is fullest.
    pub level0_tables: u64,
    /// The L0 compaction trigger of that keyspace.
    pub level0_trigger: u64,
    /// If that keyspace has no filters, the number of its L0 tables that are being compacted. These
    /// are not included in `level0_tables`.
    pub unfiltered_compacting: Option<u64>,
    /// Compaction debt: the estimated bytes that compaction must rewrite to catch up.
    pub debt_bytes: u64,
    /// Soft limit for the debt, derived from the keyspaces' `level_base_bytes`.
    pub debt_soft_bytes: u64,
    /// True if tables are currently being read.
    pub reads_active: bool,
}

/// Returns the write delay for `backlog` in nanoseconds per byte.
pub fn nanos_per_byte(backlog: &Backlog) -> f64 {
    let fraction =
        |value: f64, soft: f64, hard: f64| ((value - soft) / (hard - soft)).clamp(0.0, 1.0);
    let trigger = backlog.level0_trigger.max(1) as f64;
    // The soft and hard L0 limits are multiples of the compaction trigger.
    let (soft, hard, compacting) = match (backlog.reads_active, backlog.unfiltered_compacting) {
        (false, _) => (12.0, 36.0, 0.0),
        (true, None) => (1.5, 6.0, 0.0),
        // Cap the count. When reads start, the running compaction may contain every table that L0
        // accumulated during a write-only phase.
        (true, Some(compacting)) => (1.0, 5.0, (compacting as f64).min(1.5 * trigger)),
    };
    let level0_pressure =
        fraction(backlog.level0_tables as f64 + compacting, trigger * soft, trigger * hard);
    let soft = backlog.debt_soft_bytes.max(1) as f64;
    let debt_pressure = fraction(backlog.debt_bytes as f64, soft, soft * 8.0);
    let pressure = level0_pressure.max(debt_pressure);
    pressure * pressure * NANOS_PER_BYTE_MAX
}

/// Returns the multiplier for the flush delay in the last memtable, given its free and total bytes.
/// The multiplier is 1 until the memtable is 7/8 full.
fn urgency((free_bytes, total_bytes): (usize, usize)) -> u64 {
    ((total_bytes / 4 / free_bytes.max(1)).max(1) as u64).saturating_pow(2)
}

/// Tracks the current write delay per byte and the accumulated delay that writers have yet to
/// sleep.
#[derive(Debug, Default)]
pub struct WriteController {
    /// Delay due to the compaction backlog, in picoseconds per byte.
    backlog_picos: AtomicU64,
    /// Delay due to a lack of disk space, in picoseconds per byte.
    space_picos: AtomicU64,
    /// Duration of the last flush, in picoseconds per byte. Applies only if `is_last_memtable`.
    flush_picos: AtomicU64,
    is_last_memtable: AtomicBool,
    /// True while both immutable memtables are being flushed.
    has_parallel_flushes: AtomicBool,
    pending_nanos: AtomicU64,
    slept_nanos: AtomicU64,
    sleep_count: AtomicU64,
}

impl WriteController {
    /// Recomputes the delay from `backlog`. Called whenever a new `Version` is installed.
    pub fn update(&self, backlog: &Backlog) {
        self.backlog_picos.store((nanos_per_byte(backlog) * 1000.0) as u64, Ordering::Relaxed);
    }

    /// Sets the delay for a lack of disk space, from 0 (none) to 1 (the maximum).
    pub fn set_space_pressure(&self, pressure: f64) {
        let picos = pressure * pressure * NANOS_PER_BYTE_MAX * 1000.0;
        self.space_picos.store(picos as u64, Ordering::Relaxed);
    }

    /// Sets the number of immutable memtables that are waiting to be flushed.
    pub fn set_immutable_memtables(&self, immutable_count: u64) {
        let is_last = immutable_count >= MEMTABLE_COUNT_MAX - 1;
        self.is_last_memtable.store(is_last, Ordering::Relaxed);
    }

    /// Sets whether both immutable memtables are being flushed at the same time.
    pub fn set_parallel_flushes(&self, is_parallel: bool) {
        self.has_parallel_flushes.store(is_parallel, Ordering::Relaxed);
    }

    /// Records that a flush of `bytes` took `time`, and that `immutable_count` memtables remain to
    /// be flushed.
    pub fn record_flush(&self, bytes: u64, time: Duration, immutable_count: u64) {
        let picos = time.as_nanos().saturating_mul(1000) / u128::from(bytes.max(1));
        let delay_max = NANOS_PER_BYTE_MAX * 1000.0;
        self.flush_picos.store((picos as f64).min(delay_max) as u64, Ordering::Relaxed);
        self.set_immutable_memtables(immutable_count);
    }

    /// Returns true if the last memtable is active or the write delay is not zero.
    #[inline]
    pub fn is_throttling(&self) -> bool {
        self.is_last_memtable.load(Ordering::Relaxed) || self.delay_picos_per_byte() > 0
    }

    #[inline]
    fn delay_picos_per_byte(&self) -> u64 {
        let flush_picos = match self.is_last_memtable.load(Ordering::Relaxed) {
            true => {
                let flush_count = 1 + u64::from(self.has_parallel_flushes.load(Ordering::Relaxed));
                self.flush_picos.load(Ordering::Relaxed) / flush_count
            }
            false => 0,
        };
        let space_picos = self.space_picos.load(Ordering::Relaxed);
        flush_picos.max(self.backlog_picos.load(Ordering::Relaxed)).max(space_picos)
    }

    /// Accounts for a write of `bytes`. Returns how long the caller must sleep, or `None` if the
    /// accumulated delay is below [`SLEEP_MIN`]. `memtable_space` returns the free and total bytes
    /// of the active memtable.
    #[inline(always)]
    pub fn charge(
        &self,
        bytes: u64,
        memtable_space: impl FnOnce() -> (usize, usize),
    ) -> Option<Duration> {
        let delay = self.delay_picos_per_byte();
        if delay == 0 {
            return None;
        }
        let urgency = match self.is_last_memtable.load(Ordering::Relaxed) {
            true => urgency(memtable_space()),
            false => 0,
        };
        self.charge_slow(bytes, delay, urgency)
    }

    #[cold]
    fn charge_slow(&self, bytes: u64, delay: u64, urgency: u64) -> Option<Duration> {
        let flush_picos = self.flush_picos.load(Ordering::Relaxed).min(URGENT_PICOS_MAX);
        let delay_nanos =
            bytes.saturating_mul(delay.max(flush_picos.saturating_mul(urgency))) / 1000;
        let delay_nanos = delay_nanos.min(SLEEP_MAX.as_nanos() as u64);
        let total = self
            .pending_nanos
            .fetch_add(delay_nanos, Ordering::Relaxed)
            .saturating_add(delay_nanos);
        if total < SLEEP_MIN.as_nanos() as u64 {
            return None;
        }
        let pending_nanos = self.pending_nanos.swap(0, Ordering::Relaxed);
        let sleep = Duration::from_nanos(pending_nanos).min(SLEEP_MAX);
        self.slept_nanos.fetch_add(sleep.as_nanos() as u64, Ordering::Relaxed);
        self.sleep_count.fetch_add(1, Ordering::Relaxed);
        Some(sleep)
    }

    /// Returns the current delay in nanoseconds per byte, excluding the increase near the end of
    /// the last memtable.
    pub fn delay_nanos_per_byte(&self) -> f64 {
        self.delay_picos_per_byte() as f64 / 1000.0
    }

    /// Returns the total sleep time and the number of sleeps.
    pub fn sleep_stats(&self) -> (Duration, u64) {
        let nanos = self.slept_nanos.load(Ordering::Relaxed);
        (Duration::from_nanos(nanos), self.sleep_count.load(Ordering::Relaxed))
    }

    /// Resets the sleep statistics.
    pub fn reset(&self) {
        self.slept_nanos.store(0, Ordering::Relaxed);
        self.sleep_count.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_rises_smoothly_from_zero() {
        let mut backlog =
            Backlog { level0_trigger: 4, debt_soft_bytes: 1 << 20, ..Backlog::default() };
        assert_eq!(nanos_per_byte(&backlog), 0.0);
        let mut previous_delay = 0.0;
        for tables in 48..150 {
            backlog.level0_tables = tables;
            let delay = nanos_per_byte(&backlog);
            assert!(delay >= previous_delay && delay - previous_delay < NANOS_PER_BYTE_MAX / 10.0);
            previous_delay = delay;
        }
        assert_eq!(previous_delay, NANOS_PER_BYTE_MAX);
    }

    #[test]
    fn last_memtable_limits_writes_to_the_flush_rate() {
        let controller = WriteController::default();
        controller.record_flush(1000, Duration::from_micros(8), 1);
        assert_eq!(controller.delay_nanos_per_byte(), 0.0);
        controller.set_immutable_memtables(2);
        assert_eq!(controller.delay_nanos_per_byte(), 8.0);
        controller.record_flush(1000, Duration::from_micros(4), 1);
        assert_eq!(controller.delay_nanos_per_byte(), 0.0);
    }

    #[test]
    fn delay_grows_as_the_last_memtable_fills() {
        // If the delay stayed at the previous flush's rate, writers would fill the last memtable
        // and then stall until the current flush finishes.
        let controller = WriteController::default();
        controller.record_flush(8 << 20, 80 * SLEEP_MIN, 1);
        controller.set_immutable_memtables(2);
        let mut slept = Vec::new();
        let total_bytes = 8 << 20;
        for slice in 0..16 {
            let puts = total_bytes / 16 / 128;
            let charge = |put| {
                controller.charge(128, || (total_bytes - (slice * puts + put) * 128, total_bytes))
            };
            slept.push((0..puts).filter_map(charge).sum::<Duration>());
        }
        assert!(slept.is_sorted(), "{slept:?}");
        assert!(slept[0] < 6 * SLEEP_MIN && slept[15] > 8 * slept[0], "{slept:?}");
        // While another memtable is free, the fill level of the active one is irrelevant.
        controller.update(&Backlog { debt_bytes: 4, debt_soft_bytes: 1, ..Backlog::default() });
        controller.set_immutable_memtables(1);
        assert!(
            controller.delay_nanos_per_byte() > 0.0
                && controller.charge(1, || panic!("`memtable_space` must not be called")).is_none()
        );
    }

    #[test]
    fn last_memtable_absorbs_a_disk_stall_for_a_bounded_time() {
        let (controller, total_bytes) = (WriteController::default(), 16 << 20);
        for flushed_bytes in [total_bytes as u64, 1000] {
            controller.record_flush(flushed_bytes, Duration::from_millis(50), 2);
            let free_bytes = (0..total_bytes / 4).step_by(160).rev();
            let slept: Duration = free_bytes
                .filter_map(|free_bytes| controller.charge(120, || (free_bytes, total_bytes)))
                .sum();
            assert!((1..10).contains(&slept.as_secs()), "{slept:?}");
        }
    }

    #[test]
    fn active_reads_lower_the_level0_limit() {
        let without_reads = Backlog {
            level0_tables: 10,
            level0_trigger: 4,
            debt_soft_bytes: 1,
            ..Backlog::default()
        };
        assert_eq!(nanos_per_byte(&without_reads), 0.0);
        assert!(nanos_per_byte(&Backlog { reads_active: true, ..without_reads }) > 0.0);
    }

    #[test]
    fn unfiltered_tables_in_compaction_add_a_bounded_delay() {
        let delay = |reads_active, unfiltered_compacting| {
            let (level0_tables, level0_trigger) = (2, 4);
            let without_reads = Backlog { level0_tables, level0_trigger, ..Backlog::default() };
            nanos_per_byte(&Backlog { reads_active, unfiltered_compacting, ..without_reads })
        };
        assert_eq!([delay(true, None), delay(true, Some(0)), delay(false, Some(100))], [0.0; 3]);
        assert!(delay(true, Some(4)) > 0.0);
        assert!(delay(true, Some(100)) < NANOS_PER_BYTE_MAX / 10.0);
    }

    #[test]
    fn small_delays_accumulate_into_one_sleep() {
        let controller = WriteController::default();
        assert_eq!(controller.charge(1 << 30, || (1, 1)), None);
        controller.update(&Backlog {
            debt_bytes: 4 << 20,
            debt_soft_bytes: 1 << 20,
            ..Backlog::default()
        });
        let mut slept = Duration::ZERO;
        for _ in 0..10_000 {
            slept += controller.charge(100, || (0, 1)).unwrap_or_default();
        }
        let expected = Duration::from_nanos((controller.delay_nanos_per_byte() * 1e6) as u64);
        assert!(
            slept <= expected && expected - slept <= SLEEP_MIN + Duration::from_millis(1),
            "slept {slept:?}, expected {expected:?}"
        );
    }
}
