//! Makes the state of the shards visible to request threads.

use super::shard::ShardState;
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::Cluster;
use treering_replication::node::{Node, Routes};
use treering_replication::protocol::DirectReads;

/// The direct read handle of a keyspace, and its division into tablets.
type KeyspaceReads = (Arc<dyn DirectReads>, Tablets);

/// The state that request threads need from the control shard. It is replaced when the cluster
/// state changes, and after resharding.
#[derive(Clone, Default)]
pub(super) struct PublishedRoutes {
    /// See [`Node::routes_version`].
    version: u64,
    /// May be newer than the other fields.
    pub(super) cluster: Arc<Cluster>,
    pub(super) shards: Arc<Routes>,
    pub(super) direct_reads: BTreeMap<KeyspaceId, KeyspaceReads>,
}

/// Publishes the state of a shard. Call it before the shard's outputs leave.
#[inline]
pub(super) fn publish(routes: &ArcSwap<PublishedRoutes>, state: &mut ShardState) {
    if let Some(node) = state.shard.node() {
        publish_node(routes, node);
    } else if let Some(cluster) = state.shard.adopted_cluster()
        && cluster.epoch() > state.published_epoch
    {
        // The control shard may still be in the batch that has changed the state.
        state.published_epoch = cluster.epoch();
        routes.rcu(|old| match cluster.epoch() > old.cluster.epoch() {
            true => PublishedRoutes { cluster: Arc::clone(cluster), ..(**old).clone() }.into(),
            false => Arc::clone(old),
        });
    }
}

fn publish_node(routes: &ArcSwap<PublishedRoutes>, node: &Node) {
    let version = node.routes_version();
    if version != routes.load().version {
        let with_tablets =
            |(id, reads)| Some((id, (reads, node.cluster().keyspace(id).ok()?.settings().tablets)));
        let direct_reads = node.direct_reads().into_iter().filter_map(with_tablets).collect();
        let (cluster, shards) = (Arc::new(node.cluster().clone()), Arc::clone(node.routes()));
        routes.store(Arc::new(PublishedRoutes { version, cluster, shards, direct_reads }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::Clock;
    use crate::driver::{Driver, job::Job};
    use crate::net::links::Transport;
    use bytes::Bytes;
    use treering_lsm::{Db, Options};
    use treering_replication::base::ids::NodeId;
    use treering_replication::cluster::Command;
    use treering_replication::node::{Input, builtin_engine};
    use treering_replication::storage::{LsmStore, record_options};

    struct NoPeers;

    impl Transport for NoPeers {
        fn send_all(&self, _: usize, messages: &mut Vec<(NodeId, Bytes)>) {
            messages.clear();
        }
    }

    #[tokio::test]
    async fn tablet_shard_publishes_a_state_before_the_control_shard_has() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let store = Arc::new(LsmStore::new(db, record_options()));
        let (node, clock) = (Node::with_engines(NodeId(1), 1, builtin_engine), Clock::start());
        let runtimes = [tokio::runtime::Handle::current()];
        let (driver, _) =
            Driver::start_sharded(node, store, Arc::new(NoPeers), clock, &runtimes).unwrap();
        while !driver.inspect(Node::is_ready) {
            tokio::task::yield_now().await;
        }
        let mut cluster = Cluster::default();
        let (datacenter, rack) = ("east".into(), "a".into());
        cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
        let epochs = driver.with_shard(0, |control| {
            control.shard.process(clock.now(), [Input::Cluster(cluster.clone())]);
            let before = driver.cluster().epoch();
            driver.with_shard(1, |it| driver.process_jobs(it, &mut [Job::SendOutputs].into()));
            (before, driver.cluster().epoch())
        });
        assert_eq!(epochs, (Cluster::default().epoch(), cluster.epoch()));
    }
}
