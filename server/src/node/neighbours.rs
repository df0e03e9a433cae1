//! Finds the other nodes when no leader does.
//!
//! After a night in which most nodes got new addresses the log knows the old ones, and cannot learn the new ones without a majority. So whoever hears of no leader says hello to every address that he knows or was
//! started with, and both sides tell each other where everybody is. One address that is right is enough.

use crate::base::wire::peer::HelloRequest;
use crate::meta::Meta;
use crate::net::dial::Dialer;
use crate::net::hello::hello;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use treering_replication::base::ids::{Epoch, NodeId};

/// Several heartbeats of a leader.
const SILENCE: Duration = Duration::from_secs(1);

/// The others say that this node is none of them any more.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Removed;

/// The other nodes, and how to look for them.
#[derive(Clone)]
pub struct Neighbours {
    /// What this node knows of them.
    pub meta: Meta,
    /// Reaches them.
    pub dialer: Dialer,
    /// Addresses that it was started with.
    pub seeds: Vec<String>,
    /// Its own.
    pub own: String,
    /// Which node this is.
    pub node: NodeId,
}

impl Neighbours {
    /// Says hello to everybody, and learns where everybody is.
    ///
    /// # Errors
    /// [`Removed`]: the log does not reach a node any more that was removed while it was down.
    pub async fn greet(&self) -> Result<(), Removed> {
        self.survey().await.map(drop)
    }

    /// Like [`Neighbours::greet`], and returns the newest epoch among the nodes that respond.
    pub(crate) async fn survey(&self) -> Result<Epoch, Removed> {
        let known = self.meta.addresses().into_values().map(|address| address.peer);
        let mut addresses: BTreeSet<String> = known.chain(self.seeds.iter().cloned()).collect();
        addresses.remove(&self.own);
        let mut greetings: JoinSet<_> = addresses
            .into_iter()
            .map(|address| {
                let (cluster, places) = (self.meta.cluster(), self.meta.places());
                let request = HelloRequest { cluster, places, node: self.node.0, await_epoch: 0 };
                let dialer = self.dialer.clone();
                async move { hello(&dialer, &address, request).await }
            })
            .collect();
        let (mut newest, mut epochs) = (Epoch(0), JoinSet::new());
        while let Some(greeted) = greetings.join_next().await {
            // Who does not answer may be found by another one.
            if let Ok(Ok(mut other)) = greeted
                && other.cluster == self.meta.cluster()
            {
                if other.was_removed {
                    return Err(Removed);
                }
                self.meta.learn(std::mem::take(&mut other.places));
                let meta = self.meta.clone();
                epochs.spawn(async move { meta.epoch_of(&other).await });
            }
        }
        while let Some(epoch) = epochs.join_next().await {
            newest = newest.max(epoch.ok().flatten().unwrap_or_default());
        }
        Ok(newest)
    }

    /// Greets everybody again and again, as long as no leader is heard. Ends when somebody says that this node was removed.
    pub async fn keep(self) -> Removed {
        loop {
            if !self.meta.is_led()
                && let Err(removed) = self.greet().await
            {
                return removed;
            }
            tokio::time::sleep(SILENCE).await;
        }
    }
}
