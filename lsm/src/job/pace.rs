//! Smooth back-pressure: how long a written byte should take, given how far compaction is behind.
//!
//! Up to the soft limits a write costs nothing extra. Above them each byte owes a delay that grows with the square of how
//! far the debt is into the range between soft and hard limit, so writers settle at the speed of compaction instead of
//! falling from full speed to a stop. There is no hard stop here: the only one is memory (no memtable free).
//!
//! Two things move the price beside that. While readers are about, the soft limit of L0 is nearer, for each of its tables costs every read
//! a filter and its merging takes the readers' cores. Without filters it costs every read a block until it is gone, so there the limit is nearer still, and tables
//! that are being merged count. And with the last memtable in use, a byte costs what it takes to flush
//! one: writers who go on at full speed would fill it and then stand still until the flush is done. A flush can take longer than the last one did, so from the last eighth on that price grows fourfold whenever
//! half of what is left there is used up: each half lasts twice as long as the one before, until every write sleeps. Fifty puts that take two milliseconds more are better than one that takes a hundred.
//!
//! Owed time is collected and slept off in pieces of at least [`PIECE`], outside all locks.

use crate::base::options::MEMTABLE_COUNT_MAX;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Shortest sleep. It trades how many puts are slow for how slow they are: overwriting at full speed, p99.9 was 6 to 18 us and p99.99 1.1 ms with
/// pieces of 1 ms, and 6 to 9 us and 2.1 ms with these, at the same throughput.
pub const PIECE: Duration = Duration::from_millis(2);
/// Longest sleep of one write.
pub const SLEEP_MAX: Duration = Duration::from_millis(5);
/// Delay per byte at the hard limit: 1 MiB/s.
const NANOS_PER_BYTE_MAX: f64 = 1000.0;
/// No higher price of a flush is multiplied by the urgency: that of a tiny one says nothing, and writers hear of a flush that keeps failing only once the memtable is full.
const URGENT_PICOS_MAX: u64 = 20_000;

/// How far compaction is behind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// L0 tables of the fullest keyspace, beyond which reads suffer.
    pub level0_tables: u64,
    /// Its trigger.
    pub level0_trigger: u64,
    /// If it has no filters: its L0 tables that are being merged, which are not among the others.
    pub unfiltered_merging: Option<u64>,
    /// Bytes that compaction has to move.
    pub debt_bytes: u64,
    /// Bytes of debt that are normal for the memtable and level sizes.
    pub debt_soft_bytes: u64,
    /// Whether somebody reads tables at present.
    pub readers_about: bool,
}

/// Nanoseconds that each written byte owes.
pub fn nanos_per_byte(backlog: &Backlog) -> f64 {
    let into = |value: f64, soft: f64, hard: f64| ((value - soft) / (hard - soft)).clamp(0.0, 1.0);
    let trigger = backlog.level0_trigger.max(1) as f64;
    let (soft, hard, merging) = match (backlog.readers_about, backlog.unfiltered_merging) {
        (false, _) => (12.0, 36.0, 0.0),
        (true, None) => (1.5, 6.0, 0.0),
        // Only some of them: when readers come, they may be all that L0 has gathered.
        (true, Some(merging)) => (1.0, 5.0, (merging as f64).min(1.5 * trigger)),
    };
    let tables = into(backlog.level0_tables as f64 + merging, trigger * soft, trigger * hard);
    let soft = backlog.debt_soft_bytes.max(1) as f64;
    let debt = into(backlog.debt_bytes as f64, soft, soft * 8.0);
    let pressure = tables.max(debt);
    pressure * pressure * NANOS_PER_BYTE_MAX
}

/// How many times the price of a flush counts in the last memtable: 1 until seven eighths of it are used up.
fn urgency((left, all): (usize, usize)) -> u64 {
    ((all / 4 / left.max(1)).max(1) as u64).saturating_pow(2)
}

/// The current price of a byte, and who owes what.
#[derive(Debug, Default)]
pub struct Pacer {
    /// What compaction asks for.
    backlog_picos: AtomicU64,
    /// What it takes to flush a byte, and whether a memtable is left.
    flush_picos: AtomicU64,
    is_last_memtable: AtomicBool,
    owed_nanos: AtomicU64,
    slept_nanos: AtomicU64,
    sleeps: AtomicU64,
}

impl Pacer {
    /// Sets the price from the backlog; called after every change of a shape.
    pub fn update(&self, backlog: &Backlog) {
        self.backlog_picos.store((nanos_per_byte(backlog) * 1000.0) as u64, Ordering::Relaxed);
    }

    /// Says how many memtables wait for their flush.
    pub fn set_waiting_memtables(&self, waiting: u64) {
        let is_last = waiting >= MEMTABLE_COUNT_MAX - 1;
        self.is_last_memtable.store(is_last, Ordering::Relaxed);
    }

    /// Says that `bytes` were flushed in `time`, and how many memtables still wait.
    pub fn flushed(&self, bytes: u64, time: Duration, waiting: u64) {
        let picos = time.as_nanos().saturating_mul(1000) / u128::from(bytes.max(1));
        let price_max = NANOS_PER_BYTE_MAX * 1000.0;
        self.flush_picos.store((picos as f64).min(price_max) as u64, Ordering::Relaxed);
        self.set_waiting_memtables(waiting);
    }

    /// True while the last memtable is in use, or a byte has a price.
    #[inline]
    pub fn is_slowing(&self) -> bool {
        self.is_last_memtable.load(Ordering::Relaxed) || self.price_picos() > 0
    }

    #[inline]
    fn price_picos(&self) -> u64 {
        let flush = match self.is_last_memtable.load(Ordering::Relaxed) {
            true => self.flush_picos.load(Ordering::Relaxed),
            false => 0,
        };
        flush.max(self.backlog_picos.load(Ordering::Relaxed))
    }

    /// Charges a write of `bytes`; returns what the caller should sleep now, if it has come to a piece. `room` says how many bytes are left in the memtable
    /// in use, and how many it has.
    #[inline]
    pub fn charge(&self, bytes: u64, room: impl FnOnce() -> (usize, usize)) -> Option<Duration> {
        let price = self.price_picos();
        if price == 0 {
            return None;
        }
        let urgency = match self.is_last_memtable.load(Ordering::Relaxed) {
            true => urgency(room()),
            false => 0,
        };
        self.charge_slow(bytes, price, urgency)
    }

    #[cold]
    fn charge_slow(&self, bytes: u64, price: u64, urgency: u64) -> Option<Duration> {
        let flush = self.flush_picos.load(Ordering::Relaxed).min(URGENT_PICOS_MAX);
        let owes = bytes.saturating_mul(price.max(flush.saturating_mul(urgency))) / 1000;
        let owes = owes.min(SLEEP_MAX.as_nanos() as u64);
        let total = self.owed_nanos.fetch_add(owes, Ordering::Relaxed).saturating_add(owes);
        if total < PIECE.as_nanos() as u64 {
            return None;
        }
        let taken = self.owed_nanos.swap(0, Ordering::Relaxed);
        let sleep = Duration::from_nanos(taken).min(SLEEP_MAX);
        self.slept_nanos.fetch_add(sleep.as_nanos() as u64, Ordering::Relaxed);
        self.sleeps.fetch_add(1, Ordering::Relaxed);
        Some(sleep)
    }

    /// Nanoseconds that a byte costs now, but for the end of the last memtable.
    pub fn price_nanos(&self) -> f64 {
        self.price_picos() as f64 / 1000.0
    }

    /// Time slept so far, and how often.
    pub fn slept(&self) -> (Duration, u64) {
        let nanos = self.slept_nanos.load(Ordering::Relaxed);
        (Duration::from_nanos(nanos), self.sleeps.load(Ordering::Relaxed))
    }

    /// Starts the counters over.
    pub fn reset(&self) {
        self.slept_nanos.store(0, Ordering::Relaxed);
        self.sleeps.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_price_rises_smoothly_and_is_zero_when_all_is_well() {
        let mut backlog =
            Backlog { level0_trigger: 4, debt_soft_bytes: 1 << 20, ..Backlog::default() };
        assert_eq!(nanos_per_byte(&backlog), 0.0);
        let mut last = 0.0;
        for tables in 48..150 {
            backlog.level0_tables = tables;
            let price = nanos_per_byte(&backlog);
            assert!(price >= last && price - last < NANOS_PER_BYTE_MAX / 10.0);
            last = price;
        }
        assert_eq!(last, NANOS_PER_BYTE_MAX);
    }

    #[test]
    fn with_the_last_memtable_in_use_a_byte_costs_what_its_flush_takes() {
        let pacer = Pacer::default();
        pacer.flushed(1000, Duration::from_micros(8), 1);
        assert_eq!(pacer.price_nanos(), 0.0);
        pacer.set_waiting_memtables(2);
        assert_eq!(pacer.price_nanos(), 8.0);
        pacer.flushed(1000, Duration::from_micros(4), 1);
        assert_eq!(pacer.price_nanos(), 0.0);
    }

    #[test]
    fn a_late_flush_makes_writers_slower_and_slower() {
        // Guards: writers who fill the last memtable at the price of the last flush, and then stand still until this one is done.
        let pacer = Pacer::default();
        pacer.flushed(8 << 20, 80 * PIECE, 1);
        pacer.set_waiting_memtables(2);
        let mut slept = Vec::new();
        let all = 8 << 20;
        for piece in 0..16 {
            let puts = all / 16 / 128;
            let charge = |put| pacer.charge(128, || (all - (piece * puts + put) * 128, all));
            slept.push((0..puts).filter_map(charge).sum::<Duration>());
        }
        assert!(slept.is_sorted(), "{slept:?}");
        assert!(slept[0] < 6 * PIECE && slept[15] > 8 * slept[0], "{slept:?}");
        // Where another one is free, nobody cares how full this one is.
        pacer.update(&Backlog { debt_bytes: 4, debt_soft_bytes: 1, ..Backlog::default() });
        pacer.set_waiting_memtables(1);
        assert!(pacer.price_nanos() > 0.0 && pacer.charge(1, || panic!("who asks?")).is_none());
    }

    #[test]
    fn the_last_memtable_outlasts_a_device_that_stands_still_but_not_for_long() {
        let (pacer, all) = (Pacer::default(), 16 << 20);
        for flushed_bytes in [all as u64, 1000] {
            pacer.flushed(flushed_bytes, Duration::from_millis(50), 2);
            let left = (0..all / 4).step_by(160).rev();
            let slept: Duration = left.filter_map(|left| pacer.charge(120, || (left, all))).sum();
            assert!((1..10).contains(&slept.as_secs()), "{slept:?}");
        }
    }

    #[test]
    fn readers_bring_the_price_nearer() {
        let quiet = Backlog {
            level0_tables: 10,
            level0_trigger: 4,
            debt_soft_bytes: 1,
            ..Backlog::default()
        };
        assert_eq!(nanos_per_byte(&quiet), 0.0);
        assert!(nanos_per_byte(&Backlog { readers_about: true, ..quiet }) > 0.0);
    }

    #[test]
    fn tables_without_filters_count_until_they_are_gone_but_stop_nobody() {
        let price = |readers_about, unfiltered_merging| {
            let (level0_tables, level0_trigger) = (2, 4);
            let quiet = Backlog { level0_tables, level0_trigger, ..Backlog::default() };
            nanos_per_byte(&Backlog { readers_about, unfiltered_merging, ..quiet })
        };
        assert_eq!([price(true, None), price(true, Some(0)), price(false, Some(100))], [0.0; 3]);
        assert!(price(true, Some(4)) > 0.0);
        assert!(price(true, Some(100)) < NANOS_PER_BYTE_MAX / 10.0);
    }

    #[test]
    fn small_debts_are_collected_and_slept_off_together() {
        let pacer = Pacer::default();
        assert_eq!(pacer.charge(1 << 30, || (1, 1)), None);
        pacer.update(&Backlog {
            debt_bytes: 4 << 20,
            debt_soft_bytes: 1 << 20,
            ..Backlog::default()
        });
        let mut slept = Duration::ZERO;
        for _ in 0..10_000 {
            slept += pacer.charge(100, || (0, 1)).unwrap_or_default();
        }
        let owed = Duration::from_nanos((pacer.price_nanos() * 1e6) as u64);
        assert!(
            slept <= owed && owed - slept <= PIECE + Duration::from_millis(1),
            "{slept:?} of {owed:?}"
        );
    }
}
