//! The token bucket that paces the tablet moves of one node, across all keyspaces.

use crate::membership::NodeLoad;

/// The bounds on the size of a page of a bulk copy. Throttled copies use small ones, which other
/// messages do not wait long behind.
const PAGE_BYTES_MIN: u32 = 16 << 10;
const PAGE_BYTES_MAX: u32 = 256 << 10;
/// The shortest time that a page should cover. Timers are accurate to about half of it.
const PAGE_INTERVAL_US: u64 = 2000;
/// The number of pages that a node typically has in flight.
const PAGE_COUNT: u64 = 4;
/// What [`MoveLimit::Work`] charges for a record in addition to its size, and for an exchange.
const RECORD_WORK_BYTES: usize = 512;
const EXCHANGE_WORK_BYTES: usize = 128 << 10;
/// Exchanges continue up to this debt, so bulk copies cannot starve them.
const EXCHANGE_DEBT_BYTES: f64 = 2.0 * PAGE_BYTES_MAX as f64;

/// A cluster counts as idle while every node serves fewer requests per second.
const IDLE_PER_S: u32 = 100;
/// The automatic limit for each core, and the bounds on the cores that count. Small nodes must
/// still finish their moves, and on large ones a single state machine merges all pages.
const WORK_PER_CORE_S: f64 = (4 << 20) as f64;
const CORE_COUNT_MIN: f64 = 2.0;
const CORE_COUNT_MAX: f64 = 16.0;
/// The automatic limit is at least the size of the fullest node divided by this time.
const NODE_COPY_S: u64 = 2 * 3600;

/// The limit on the rate at which a node copies tablets and hands them off.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum MoveLimit {
    /// Moves run at full speed.
    #[default]
    None,
    /// Bytes of records per second. 0 sets no limit.
    Bytes(u64),
    /// Like `Bytes`, but each record and each exchange also has a fixed cost, so that small records
    /// and small tablets take about as much CPU time per second as large ones.
    Work(u64),
}

impl MoveLimit {
    /// Returns the limit that protects foreground latency, for a node with `cores` cores.
    ///
    /// `loads` has an entry for each live node, which is `None` if it has not reported its load.
    /// The limit does not fall as the load rises, so an overloaded cluster can still grow.
    pub fn automatic(loads: &[Option<NodeLoad>], cores: f64) -> MoveLimit {
        if loads.iter().all(|load| load.is_some_and(|load| load.requests_per_s < IDLE_PER_S)) {
            return MoveLimit::None;
        }
        let fullest_bytes = loads.iter().flatten().map(|load| load.disk_used_bytes).max();
        let for_cores = (WORK_PER_CORE_S * cores.clamp(CORE_COUNT_MIN, CORE_COUNT_MAX)) as u64;
        MoveLimit::Work(for_cores.max(fullest_bytes.unwrap_or(0) / NODE_COPY_S))
    }
}

/// Enforces a [`MoveLimit`]. A step may start whenever there is no debt, and may then incur any
/// amount, so a record of any size can be copied.
#[derive(Debug, Default)]
pub(crate) struct MoveThrottle {
    limit: MoveLimit,
    /// The bytes charged beyond the limit at `updated_us`. A negative value is credit.
    debt_bytes: f64,
    updated_us: u64,
}

impl MoveThrottle {
    pub(crate) fn set_limit(&mut self, limit: MoveLimit) {
        self.limit = limit;
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.bytes_per_us().is_some()
    }

    /// Returns whether the limit is the automatic one, which an operator has not chosen.
    pub(crate) fn is_automatic(&self) -> bool {
        matches!(self.limit, MoveLimit::Work(_))
    }

    fn bytes_per_us(&self) -> Option<f64> {
        match self.limit {
            MoveLimit::None | MoveLimit::Bytes(0) | MoveLimit::Work(0) => None,
            MoveLimit::Bytes(per_s) | MoveLimit::Work(per_s) => Some(per_s as f64 / 1e6),
        }
    }

    fn debt_at(&self, now_us: u64) -> f64 {
        let Some(bytes_per_us) = self.bytes_per_us() else { return 0.0 };
        let repaid = bytes_per_us * now_us.saturating_sub(self.updated_us) as f64;
        // A little credit makes up for late timers. More would allow bursts.
        (self.debt_bytes - repaid).max(-bytes_per_us * PAGE_INTERVAL_US as f64)
    }

    fn add_debt(&mut self, now_us: u64, bytes: f64) {
        self.debt_bytes = self.debt_at(now_us) + bytes;
        // Another shard may have read the clock later.
        self.updated_us = self.updated_us.max(now_us);
    }

    /// Returns how long the next step of a copy must wait.
    pub(crate) fn delay_us(&self, now_us: u64) -> u64 {
        self.bytes_per_us().map_or(0, |rate| (self.debt_at(now_us) / rate).ceil() as u64)
    }

    /// Returns whether the exchange of a move may take its next step.
    pub(crate) fn allows_exchange(&self, now_us: u64) -> bool {
        self.debt_at(now_us) < EXCHANGE_DEBT_BYTES
    }

    /// Chooses the size of the next page, and charges for it. Pages grow with `last_page_us`, the
    /// time that the previous one took, so that a slow link or a long queue does not lower the
    /// rate.
    pub(crate) fn reserve_page(&mut self, now_us: u64, last_page_us: u64) -> u32 {
        let interval_us = PAGE_INTERVAL_US.max(last_page_us / PAGE_COUNT);
        let bytes = self.bytes_per_us().map_or(u32::MAX, |it| (it * interval_us as f64) as u32);
        let bytes = bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        self.add_debt(now_us, f64::from(bytes));
        bytes
    }

    /// Charges for transferred records, of which `reserved_bytes` were charged in advance.
    pub(crate) fn charge(
        &mut self,
        now_us: u64,
        records: &[(bytes::Bytes, bytes::Bytes)],
        reserved_bytes: u32,
    ) {
        let overhead = if matches!(self.limit, MoveLimit::Work(_)) { RECORD_WORK_BYTES } else { 0 };
        let sizes = records.iter().map(|(key, record)| key.len() + record.len() + overhead);
        self.add_debt(now_us, sizes.sum::<usize>() as f64 - f64::from(reserved_bytes));
    }

    /// Charges for starting an exchange, which reads the tablet's digests on two nodes.
    pub(crate) fn charge_exchange(&mut self, now_us: u64) {
        if matches!(self.limit, MoveLimit::Work(_)) {
            self.add_debt(now_us, EXCHANGE_WORK_BYTES as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn automatic_limit_applies_only_under_load_and_grows_with_the_data() {
        let load = |requests_per_s, disk_used_bytes| {
            Some(NodeLoad { requests_per_s, disk_used_bytes, ..NodeLoad::default() })
        };
        let limit = |other| MoveLimit::automatic(&[load(0, 0), other], 2.0);
        assert_eq!(limit(load(99, 1 << 40)), MoveLimit::None);
        assert_eq!(limit(None), limit(load(100, 0)));
        assert_eq!(limit(load(100, 0)), limit(load(u32::MAX, 0)));
        assert_eq!(limit(load(100, 7200 << 30)), MoveLimit::Work(1 << 30));
    }

    #[test]
    fn slow_pages_grow() {
        let mut throttle = MoveThrottle::default();
        throttle.set_limit(MoveLimit::Work(8_000_000));
        let sizes = [0, 50_000, 500_000].map(|last_page_us| throttle.reserve_page(0, last_page_us));
        assert_eq!(sizes, [PAGE_BYTES_MIN, 100_000, PAGE_BYTES_MAX]);
    }
}
