//! Runs the [`SplitPolicy`] while this node is the metadata leader.

use super::reports::{self, Report};
use crate::base::clock::Clock;
use crate::driver::Driver;
use crate::meta::{Meta, automatic_max};
use futures_util::StreamExt;
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;
use treering_replication::balance::{Split, SplitPolicy};
use treering_replication::node::Node;

/// Leaders and the versions of nodes change without a change of the state.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two samples, which is longer in a large cluster.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL_PER_NODE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(10);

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
        let (mut current, mut sampled_at) = (None, self.clock.elapsed());
        while !matches!(tokio::time::timeout(CHECK_INTERVAL, states.changed()).await, Ok(Err(_))) {
            let term = self.meta.leading_term().filter(|_| self.meta.can_split());
            current.take_if(|(policy_term, _)| Some(*policy_term) != term);
            let Some(term) = term else { continue };
            let (_, policy) = current
                .get_or_insert_with(|| (term, SplitPolicy::new(self.tablet_bytes, self.threads)));
            let interval = SAMPLE_INTERVAL_PER_NODE * self.meta.state().addresses.len() as u32;
            if self.clock.elapsed() >= sampled_at + interval.max(SAMPLE_INTERVAL_MIN) {
                self.sample(policy).await;
                sampled_at = self.clock.elapsed();
            }
            let (state, now_us) = (self.meta.state(), self.clock.now().steady_us);
            let split = policy.next(now_us, &state.cluster, |it| automatic_max(&state.cluster, it));
            let Some(Split { command, reason, .. }) = split else { continue };
            match self.meta.split(command).await {
                Ok(()) => tracing::info!("{reason}"),
                Err(error) => {
                    tracing::info!(%error, reason, "a split is postponed");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn sample(&self, policy: &mut SplitPolicy) {
        let state = self.meta.state();
        let has_automatic = state.cluster.keyspaces().any(|(_, it)| it.splits_automatically());
        let nodes_to_ask = |node: &Node| {
            let down: BTreeSet<_> = node.down().collect();
            let live = || state.cluster.nodes().map(|it| it.id).filter(|id| !down.contains(id));
            let is_needed =
                live().filter_map(|id| node.load(id)).any(|it| policy.needs_sample(&it));
            live().filter(|_| has_automatic && is_needed).collect()
        };
        let Some(nodes) = self.driver.upgrade().map(|it| it.inspect(nodes_to_ask)) else { return };
        let reports = reports::fetch(&self.meta, &state.cluster, nodes);
        let loads = reports.map(|Report { node, mut load, obstacle }| {
            load.is_paused = obstacle.is_some() || !self.may_balance;
            (node, load)
        });
        let loads = loads.collect().await;
        policy.observe(self.clock.now().steady_us, &state.cluster, &loads);
    }
}
