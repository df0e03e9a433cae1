//! The `Route` call, and the tablets of keyspaces that split during other calls.

use super::state::KvService;
use crate::base::wire::v1::{RouteResponse, route_response};
use crate::keyspace_names::ResolvedKeyspace;
use treering_replication::base::ids::TabletId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Keyspace};
use treering_replication::storage::hash_of;

impl KvService {
    /// Returns the tablets that the replication layer uses now. The name cache follows later.
    pub(super) fn current_tablets(&self, keyspace: ResolvedKeyspace) -> Tablets {
        let cluster = self.driver.cluster();
        cluster.keyspace(keyspace.id).map_or(keyspace.tablets, |it| it.settings().tablets)
    }

    pub(super) fn routing_table(
        &self,
        ResolvedKeyspace { id, is_raft, .. }: ResolvedKeyspace,
        knows_splits: bool,
    ) -> RouteResponse {
        // The replication layer can learn of a split from a peer before the metadata log has it.
        let (state, served) = (self.names.state(), self.driver.cluster());
        let count = |cluster: &Cluster| cluster.keyspace(id).ok().map(|it| it.settings().tablets);
        let cluster =
            if count(&served) > count(state.cluster()) { &*served } else { state.cluster() };
        let keyspace = cluster.keyspace(id).ok();
        let seed = self.clock.elapsed().as_nanos() as u64;
        RouteResponse {
            epoch: cluster.epoch().0,
            addresses: state.client_addresses().into_iter().collect(),
            tablets: keyspace.map(|it| list_tablets(it, knows_splits, seed)).unwrap_or_default(),
            cluster: self.cluster,
            is_local: keyspace.is_some_and(|it| it.settings().engine == "local"),
            is_raft,
            datacenters: cluster.nodes().map(|it| (it.id.0, it.datacenter.clone())).collect(),
        }
    }
}

/// A client that does not know splits stores its session tokens by tablet index, so it always gets
/// the first tablets. Each has the replicas of a random descendant, which spreads such clients.
fn list_tablets(keyspace: &Keyspace, knows_splits: bool, seed: u64) -> Vec<route_response::Tablet> {
    let current = keyspace.settings().tablets;
    let listed = if knows_splits { current } else { keyspace.first_tablets() };
    let describe = |tablet: TabletId| {
        let parts = listed.overlapping(tablet, current);
        let random = hash_of(&(seed ^ u64::from(tablet.0)).to_le_bytes()) as u32;
        let part = keyspace.tablet(TabletId(parts.start + random % (parts.end - parts.start)));
        route_response::Tablet { members: part.members().read.iter().map(|it| it.0).collect() }
    };
    listed.all().map(describe).collect()
}
