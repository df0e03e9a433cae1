//! Runs the [`SplitPolicy`] while this node is the metadata leader.

use super::decisions::commit;
use super::pacing::{PAUSE_MIN, pause_after};
use super::reports::{self, Report, live_loads};
use crate::node::monitoring::events::{Event, publish};
use crate::node::monitoring::outage::can_finish_split;
use futures_util::StreamExt;
use std::cell::LazyCell;
use std::sync::Weak;
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::driver::Driver;
use treering_meta::{Meta, automatic_max};
use treering_replication::balance::{Split, SplitPolicy};
use treering_replication::cluster::{Feature, Keyspace};

/// Leaders and the versions of nodes change without a change of the state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The least pause between two samples, for each node of the cluster.
const SAMPLE_PAUSE_PER_NODE: Duration = Duration::from_millis(100);
const SAMPLE_IDLE_FACTOR: u32 = 50;
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The least time between two warnings about a split that cannot start.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct Splitter {
    pub(super) meta: Meta,
    pub(super) driver: Weak<Driver>,
    pub(super) clock: Clock,
    /// The settings `tablet-size`, `threads` and `balance`.
    pub(super) tablet_bytes: u64,
    pub(super) threads: usize,
    pub(super) may_balance: bool,
}

impl Splitter {
    /// Runs until the metadata log stops.
    pub(super) async fn run(self) {
        let mut states = self.meta.watch();
        let (mut current, mut warning_due) = (None, Duration::ZERO);
        let mut sample_due = self.clock.elapsed() + PAUSE_MIN;
        while !matches!(tokio::time::timeout(CHECK_INTERVAL, states.changed()).await, Ok(Err(_))) {
            let term = self.meta.leading_term();
            current.take_if(|(policy_term, _)| Some(*policy_term) != term);
            let Some(term) = term else { continue };
            let (_, policy) = current
                .get_or_insert_with(|| (term, SplitPolicy::new(self.tablet_bytes, self.threads)));
            let start = self.clock.elapsed();
            if start >= sample_due {
                self.sample(policy).await;
                sample_due = self.clock.elapsed() + self.sample_pause(self.clock.elapsed() - start);
            }
            let Some(Split { command, reason, .. }) = self.decide(policy) else { continue };
            if !self.meta.state().cluster.allows(Feature::Splits) {
                if start >= warning_due {
                    warning_due = start + WARNING_INTERVAL;
                    let line = format!("{reason}; it splits once all nodes are up and upgraded");
                    publish(&self.meta, self.clock, vec![Event::Warn(line)]);
                }
                continue;
            }
            if !commit(&self.meta, self.clock, command, reason).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    fn sample_pause(&self, duration: Duration) -> Duration {
        let for_nodes = SAMPLE_PAUSE_PER_NODE * self.meta.state().addresses.len() as u32;
        pause_after(duration, SAMPLE_IDLE_FACTOR).max(for_nodes)
    }

    fn decide(&self, policy: &mut SplitPolicy) -> Option<Split> {
        let (state, now_us) = (self.meta.state(), self.clock.now().steady_us);
        let driver = self.driver.upgrade()?;
        let down = LazyCell::new(|| driver.inspect(|node| node.down().collect()));
        let max = |keyspace: &Keyspace| match can_finish_split(keyspace, &down) {
            true => automatic_max(&state.cluster, keyspace),
            false => keyspace.settings().tablets,
        };
        policy.next(now_us, &state.cluster, max)
    }

    async fn sample(&self, policy: &mut SplitPolicy) {
        let state = self.meta.state();
        let has_automatic = state.cluster.keyspaces().any(|(_, it)| it.splits_automatically());
        let Some(live) = self.driver.upgrade().map(|it| it.inspect(live_loads)) else { return };
        let is_needed = has_automatic && live.values().flatten().any(|it| policy.needs_sample(it));
        let nodes = live.into_keys().filter(|_| is_needed).collect();
        let reports = reports::fetch(&self.meta, &state.cluster, nodes);
        let loads = reports.map(|Report { node, mut load, obstacle, .. }| {
            load.is_paused = obstacle.is_some() || !self.may_balance;
            (node, load)
        });
        let loads = loads.collect().await;
        policy.observe(self.clock.now().steady_us, &state.cluster, &loads);
    }
}
