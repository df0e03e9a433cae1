//! A history of each node's write counter over about the last minute.
//!
//! Retry deduplication must know which writes are certainly older than a request's first attempt,
//! without trusting wall clocks. A write is older if this node already knew its dot (the id that
//! its coordinator assigned) before the client started the request.
//!
//! Nodes report their latest dot in heartbeats, which follow every other message. For an
//! unreachable node, dots found in records serve the same purpose.

use crate::base::ids::NodeId;
use crate::version::{Actor, Dot, Watermark};
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of samples kept per node.
const SAMPLE_COUNT_MAX: usize = 120;
/// Minimum interval between two samples of a node, except for the newest one.
const SAMPLE_INTERVAL_US: u64 = 500_000;
/// The time that a request is assumed to spend in transit at most.
const TRANSIT_MAX_US: u64 = 1_000_000;
/// A longer gap between ticks means that this node was paused. Requests that arrive afterwards have
/// been queued, and are older than their reported age.
const PAUSE_THRESHOLD_US: u64 = 200_000;
/// How long after a pause queued requests may still arrive.
const BACKLOG_US: u64 = 5_000_000;

/// Recent samples of each node's latest dot, used to find the writes that predate a request.
///
/// All times are from this node's monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct CounterHistory {
    /// The samples of each node as (time, dot), in ascending order.
    by_node: BTreeMap<NodeId, VecDeque<(u64, Dot)>>,
    last_tick_us: Option<u64>,
    /// The end time and the duration of this node's last pause.
    last_pause: (u64, u64),
}

impl CounterHistory {
    /// Detects pauses of this node. Must be called about every 100 ms.
    pub fn tick(&mut self, now_us: u64) {
        let gap_us = self.last_tick_us.map_or(0, |last| now_us.saturating_sub(last));
        if gap_us > PAUSE_THRESHOLD_US {
            // Requests queued during the previous pause may still be waiting, so add its duration.
            let previous_pause_us =
                if now_us < self.last_pause.0 + BACKLOG_US { self.last_pause.1 } else { 0 };
            self.last_pause = (now_us, previous_pause_us + gap_us);
        }
        self.last_tick_us = Some(now_us);
    }

    /// Records that `dot`, and therefore every earlier dot of its node, was assigned by `now_us`.
    pub fn record(&mut self, now_us: u64, dot: Dot) {
        let dot = dot.with_actor(Actor::Strict);
        let samples = self.by_node.entry(dot.incarnation.node).or_default();
        let order = |dot: &Dot| (dot.incarnation.birth, dot.counter);
        if samples.back().is_some_and(|(_, last)| order(last) >= order(&dot)) {
            return;
        }
        // The newest dot is always kept, because its node may not report it again soon. It replaces
        // a sample that is too close to the one before.
        if let Some(previous) = samples.len().checked_sub(2)
            && samples[previous + 1].0 < samples[previous].0 + SAMPLE_INTERVAL_US
        {
            samples.pop_back();
        }
        samples.push_back((now_us, dot));
        if samples.len() > SAMPLE_COUNT_MAX {
            samples.pop_front();
        }
    }

    /// Returns the latest dot of each node.
    pub(crate) fn last_dots(&self) -> impl Iterator<Item = Dot> {
        self.by_node.values().filter_map(|samples| Some(samples.back()?.1))
    }

    /// Returns a watermark of the writes that certainly had their dots before the client started a
    /// request with the reported age `age_us`.
    pub fn assigned_before(&self, now_us: u64, age_us: u64) -> Watermark {
        let since_tick_us = self.last_tick_us.map_or(0, |last| now_us.saturating_sub(last));
        let mut waited_us = TRANSIT_MAX_US + since_tick_us;
        if now_us < self.last_pause.0 + BACKLOG_US {
            waited_us += self.last_pause.1;
        }
        let request_start_us = now_us.saturating_sub(age_us.saturating_add(waited_us));
        let mut watermark = Watermark::NONE;
        for samples in self.by_node.values() {
            let count = samples.partition_point(|(at, _)| *at < request_start_us);
            if let Some((_, dot)) = count.checked_sub(1).and_then(|at| samples.get(at)) {
                // All actors of a node share its counter.
                for actor in [Actor::Strict, Actor::Sloppy, Actor::Substitute] {
                    watermark.raise(dot.with_actor(actor));
                }
            }
        }
        watermark
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::Incarnation;

    fn dot(counter: u64) -> Dot {
        Dot { incarnation: Incarnation { node: NodeId(1), birth: 1 }, counter }
    }

    #[test]
    fn dots_assigned_after_request_start_are_not_covered() {
        let mut history = CounterHistory::default();
        for count in 1..1000 {
            history.tick(count * 100_000);
            history.record(count * 100_000, dot(count));
        }
        let now_us = 99_900_000;
        let watermark = history.assigned_before(now_us, 3_000_000);
        assert!(watermark.covers(dot(950)) && !watermark.covers(dot(960)), "{watermark:?}");
        assert!(
            !history.assigned_before(now_us, 90_000_000).covers(dot(1)),
            "the history does not reach back 90 s"
        );
        // The node pauses for 4 s, which also delays a request that reports an age of 1 s.
        history.tick(now_us + 4_000_000);
        let watermark = history.assigned_before(now_us + 4_000_000, 1_000_000);
        assert!(watermark.covers(dot(970)) && !watermark.covers(dot(980)), "{watermark:?}");
        // After another pause, a request arrives before the next tick.
        let watermark = history.assigned_before(now_us + 8_000_000, 1_000_000);
        assert!(!watermark.covers(dot(980)), "{watermark:?}");
    }
}
