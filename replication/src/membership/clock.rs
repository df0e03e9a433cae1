//! The cluster time: the wall time that a majority of the nodes agree on.
//!
//! Write timestamps and TTLs use it in place of the local wall clock, so one wrong clock cannot
//! expire or revive a value. Every clock is represented as an *offset*: its reading in milliseconds
//! minus this node's monotonic clock. An offset stays valid when the local wall clock jumps and
//! when the node that supplied it becomes unreachable.

/// The maximum tolerated clock skew. A clock that is further off cannot be used to order writes.
pub const SKEW_MAX_MS: u64 = 500;

/// A change of this size between a peer's two clocks means that one of them has jumped.
pub(super) const JUMP_MS: u64 = 100;
/// A sample of a peer's clock is used for one to two windows of this length.
const WINDOW_US: u64 = 5_000_000;

/// How a node derives the cluster time from its own clocks.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ClusterTime {
    /// The process has just started and has not received enough heartbeats yet.
    #[default]
    Unknown,
    /// The node is the only one in its cluster, so its wall clock is the cluster time.
    Local,
    /// The cluster time is the monotonic clock plus this many milliseconds.
    Offset(i64),
}

impl ClusterTime {
    /// Returns the cluster time in microseconds since the Unix epoch, given the local clocks.
    ///
    /// The local wall clock is more precise than an estimate from heartbeats, so it is returned
    /// unchanged while it is within [`SKEW_MAX_MS`] of the estimate.
    #[inline]
    pub fn wall_us(self, monotonic_us: u64, wall_us: u64) -> Option<u64> {
        match self {
            ClusterTime::Unknown => None,
            ClusterTime::Offset(offset)
                if !offsets_agree(offset, offset_ms(monotonic_us, wall_us / 1000)) =>
            {
                Some(monotonic_us.saturating_add_signed(offset.saturating_mul(1000)))
            }
            ClusterTime::Local | ClusterTime::Offset(_) => Some(wall_us),
        }
    }
}

/// Returns the offset of a wall clock reading from a monotonic one taken at the same moment.
#[inline]
pub(super) fn offset_ms(monotonic_us: u64, wall_ms: u64) -> i64 {
    (wall_ms as i64).wrapping_sub((monotonic_us / 1000) as i64)
}

#[inline]
fn offsets_agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= SKEW_MAX_MS
}

/// A peer's wall clock, as measured from its heartbeats.
///
/// A heartbeat that waited in a queue makes the sender's clock look slow. The largest recent
/// offset comes from the heartbeat with the least delay, so that one is used.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerClock {
    /// The largest offset in the current window and in the previous one.
    max_offsets_ms: [i64; 2],
    window_end_us: u64,
    /// The offset of the peer's wall clock from the peer's own monotonic clock.
    base_offset_ms: Option<i64>,
    /// The peer's confirmed cluster time minus its wall clock.
    correction_ms: Option<i64>,
}

impl PeerClock {
    /// Records a heartbeat that arrived at `monotonic_us`. The other arguments are the sender's.
    pub(super) fn record_sample(
        &mut self,
        monotonic_us: u64,
        sent_monotonic_us: u64,
        sent_wall_ms: u64,
        confirmed_offset_ms: Option<i64>,
    ) {
        let offset = offset_ms(monotonic_us, sent_wall_ms);
        let base = offset_ms(sent_monotonic_us, sent_wall_ms);
        if self.base_offset_ms.replace(base).is_none_or(|old| old.abs_diff(base) > JUMP_MS) {
            self.max_offsets_ms = [offset; 2];
        }
        if monotonic_us >= self.window_end_us {
            self.window_end_us = monotonic_us + WINDOW_US;
            self.max_offsets_ms = [offset, self.max_offsets_ms[0]];
        }
        self.max_offsets_ms[0] = self.max_offsets_ms[0].max(offset);
        self.correction_ms = confirmed_offset_ms.map(|confirmed| confirmed.wrapping_sub(base));
    }

    pub(super) fn offset_ms(&self) -> i64 {
        self.max_offsets_ms[0].max(self.max_offsets_ms[1])
    }

    /// Returns the offset of the peer's cluster time, if the peer has a confirmed one.
    pub(super) fn confirmed_offset_ms(&self) -> Option<i64> {
        self.correction_ms.map(|correction| self.offset_ms().wrapping_add(correction))
    }
}

/// The clocks that a node can see at one moment, as offsets.
#[derive(Debug, Default)]
pub(super) struct Samples {
    /// The wall clocks of this node and of every reachable peer.
    pub(super) clocks: Vec<i64>,
    /// The cluster time of each reachable peer that has a confirmed one.
    pub(super) confirmed: Vec<i64>,
    /// The size of the cluster, including this node and unreachable ones.
    pub(super) node_count: usize,
    /// Whether some peer has neither sent a heartbeat nor been silent long enough to be suspected.
    pub(super) is_incomplete: bool,
}

/// A node's estimate of the cluster time, as an offset.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Estimate {
    #[default]
    None,
    /// The median of the reachable clocks, which no majority has confirmed.
    Provisional(i64),
    /// A majority of the cluster agreed on it at some point.
    Confirmed(i64),
}

impl Estimate {
    /// Returns the next estimate.
    ///
    /// Only a majority of the whole cluster can change a confirmed estimate. A node with a wrong
    /// clock therefore keeps its correction during a partition, and a node with a correct clock
    /// does not follow the only peer that it can reach.
    pub(super) fn next(self, mut samples: Samples) -> Estimate {
        let Some(median_offset) = median(&mut samples.clocks) else { return self };
        let votes =
            samples.clocks.iter().filter(|clock| offsets_agree(**clock, median_offset)).count();
        if votes > samples.node_count / 2 {
            return Estimate::Confirmed(median_offset);
        }
        match (self, median(&mut samples.confirmed)) {
            (Estimate::Confirmed(_), _) => self,
            (_, Some(inherited)) => Estimate::Confirmed(inherited),
            (Estimate::None, None) if samples.is_incomplete => Estimate::None,
            (_, None) => Estimate::Provisional(median_offset),
        }
    }
}

/// Returns the lower median. Of two clocks, the earlier one cannot expire a value too soon.
fn median(offsets: &mut [i64]) -> Option<i64> {
    offsets.sort_unstable();
    offsets.get(offsets.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    fn samples(clocks: &[i64], node_count: usize) -> Samples {
        Samples { clocks: clocks.to_vec(), node_count, ..Samples::default() }
    }

    #[test]
    fn only_a_majority_of_the_cluster_changes_a_confirmed_estimate() {
        let estimate = Estimate::None.next(samples(&[HOUR_MS, 3, 0], 3));
        assert_eq!(estimate, Estimate::Confirmed(3));
        assert_eq!(estimate.next(samples(&[HOUR_MS], 3)), estimate);
        assert_eq!(estimate.next(samples(&[HOUR_MS, HOUR_MS, 0], 5)), estimate);
        assert_eq!(estimate.next(samples(&[HOUR_MS, 2 * HOUR_MS, 0], 3)), estimate);
        assert_eq!(estimate.next(samples(&[HOUR_MS, HOUR_MS, 0], 3)), Estimate::Confirmed(HOUR_MS));
    }

    #[test]
    fn estimate_without_majority_is_inherited_unknown_or_provisional() {
        let tie = || samples(&[HOUR_MS, 0], 3);
        let next = |samples| Estimate::None.next(samples);
        assert_eq!(
            next(Samples { confirmed: vec![HOUR_MS], ..tie() }),
            Estimate::Confirmed(HOUR_MS)
        );
        assert_eq!(next(Samples { is_incomplete: true, ..tie() }), Estimate::None);
        assert_eq!(next(tie()), Estimate::Provisional(0));
    }
}
