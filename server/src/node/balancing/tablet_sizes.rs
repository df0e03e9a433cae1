//! Measures the sizes of this node's tablet replicas for its status.
//!
//! That can read the indexes of many tables, so a status call does not wait for it.

use super::pacing::pause_after;
use std::sync::Weak;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::base::wire::v1::TabletSizes;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::cluster::Cluster;

const IDLE_FACTOR: u32 = 200;

/// Measures periodically until the driver is dropped.
pub(super) async fn run(meta: Meta, driver: Weak<Driver>, clock: Clock) {
    while let Some(driver) = driver.upgrade() {
        let (state, start) = (meta.state(), clock.elapsed());
        let sizes = run_blocking(move || measure(&driver, &state.cluster)).await;
        meta.observations().tablet_sizes = sizes;
        tokio::time::sleep(pause_after(clock.elapsed() - start, IDLE_FACTOR)).await;
    }
}

fn measure(driver: &Driver, cluster: &Cluster) -> Vec<TabletSizes> {
    let node = driver.inspect(|node| node.id());
    let keyspaces = cluster.keyspaces().map(|(id, keyspace)| {
        let tablets = keyspace.settings().tablets;
        let mut sizes =
            TabletSizes { keyspace_id: id.0, tablet_count: tablets.count(), ..<_>::default() };
        let complete = keyspace.tablets().filter(|(_, it)| it.members().read.contains(&node));
        // An unreadable table is reported as a storage fault.
        for bytes in complete.flat_map(|it| driver.store().tablet_bytes(id, tablets, it.0)) {
            sizes.replica_count += 1;
            sizes.total_bytes += bytes;
            sizes.largest_bytes = sizes.largest_bytes.max(bytes);
        }
        sizes
    });
    keyspaces.filter(|sizes| sizes.replica_count > 0).collect()
}
