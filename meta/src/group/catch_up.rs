//! Confirms that this node's metadata is current, before it reports that something does not exist.
//!
//! A node that was paused or cut off has missed changes without knowing it. It asks a majority of
//! the voters, because a leader can be as stale, and there is none during an election.

use crate::group::handle::Meta;
use crate::state::metadata_source;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use treering_dataplane::keyspace_names::KeyspaceNames;
use treering_replication::base::ids::Epoch;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Meta {
    /// Returns a new cache of the names in this node's metadata.
    pub fn keyspace_names(&self) -> KeyspaceNames {
        let meta = self.clone();
        KeyspaceNames::new(metadata_source(self.watch())).with_catch_up(Box::new(move || {
            let meta = meta.clone();
            Box::pin(async move { meta.catch_up().await })
        }))
    }

    /// Waits until this node serves every change that was complete before the call. Returns false
    /// if it cannot confirm that within 3 s.
    pub async fn catch_up(&self) -> bool {
        let called = Instant::now();
        let catching_up = async {
            // Concurrent callers share one round of requests.
            let mut confirmed = self.confirmed_at.lock().await;
            if confirmed.is_none_or(|it| it < called) {
                let started = Instant::now();
                let epoch = self.majority_epoch().await?;
                while self.await_served(epoch).await.min(self.state().cluster.epoch()) < epoch {
                    sleep(POLL_INTERVAL).await;
                }
                *confirmed = Some(started);
            }
            Some(())
        };
        !self.is_isolated() && matches!(timeout(CATCH_UP_TIMEOUT, catching_up).await, Ok(Some(())))
    }

    /// Returns the newest epoch among the first majority of the voters that responds.
    async fn majority_epoch(&self) -> Option<Epoch> {
        let (mut newest, mut heard) = (self.state().cluster.epoch(), BTreeSet::from([self.node]));
        let others = self.leader_and_voters().1.into_iter().filter(|node| *node != self.node);
        let ask = async |node| Some((node, self.epoch_of(&self.greet(node).await?).await?));
        let mut responses = FuturesUnordered::from_iter(others.map(ask));
        while !self.has_majority(|node| heard.contains(&node)) {
            if let Some((node, epoch)) = responses.next().await? {
                heard.insert(node);
                newest = newest.max(epoch);
            }
        }
        Some(newest)
    }
}
