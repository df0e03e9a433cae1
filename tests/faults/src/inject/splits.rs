//! Doubles the tablets of all workloads. Like a change, a split continues during later rounds.

use super::Injector;
use crate::cluster::{Cluster, require};
use crate::connection::{Channel, channel};
use crate::schedule::Split;
use crate::system::Result;
use tonic::Status;
use treering_client::proto::SetTabletsRequest;
use treering_client::proto::tablet_admin_client::TabletAdminClient;

/// Moving more tablets would take most of the run's CPU time.
const TABLET_COUNT_MAX: u32 = 64;

/// Requests the next split, unless the keyspaces have enough tablets.
pub(super) fn begin(injector: &mut Injector<'_>) {
    let count = 2 * injector.cluster.tablet_count;
    if count <= TABLET_COUNT_MAX {
        injector.cluster.note(format!("Split to {count} tablets"));
        injector.split = Some(count);
        request(injector);
    }
}

/// Sends the requests of the split in progress, if any. It does not wait, because they can hang
/// during a partition. They can also fail, so [`finish`] repeats them.
pub(super) fn request(injector: &mut Injector<'_>) {
    let Some(count) = injector.split else { return };
    for name in injector.cluster.keyspaces() {
        let machine = *injector.random.pick(&injector.cluster.members());
        tokio::spawn(set_tablets(channel(machine), name, count));
    }
}

/// Completes the split in progress, if any.
pub(super) fn finish(injector: &mut Injector<'_>) -> Result<()> {
    let Some(count) = injector.split.take() else { return Ok(()) };
    for name in injector.cluster.keyspaces() {
        split(injector.cluster, name, count)?;
    }
    injector.cluster.tablet_count = count;
    injector.cluster.note(format!("Split to {count} tablets complete"));
    injector.count(Split, true);
    Ok(())
}

/// Requests `count` tablets until a keyspace has them.
pub(super) fn split(cluster: &mut Cluster, name: &str, count: u32) -> Result<()> {
    cluster.wait(&format!("{name} to split to {count} tablets"), |cluster| {
        let machine = cluster.contact();
        let keyspaces = cluster.status(machine)?.keyspaces;
        let keyspace = keyspaces.iter().find(|it| it.name == name).ok_or("it is missing")?;
        if keyspace.target_tablets < count {
            cluster.call(machine, async |channel| set_tablets(channel, name, count).await)?;
        }
        let (current, splits, moves) =
            (keyspace.tablets.len(), keyspace.splits_left, keyspace.moves_left);
        require(
            current == count as usize && splits == 0,
            format!("it has {current}, of which {splits} are splitting and {moves} have to move"),
        )
    })
}

async fn set_tablets(channel: Channel, name: &str, count: u32) -> std::result::Result<(), Status> {
    let request = SetTabletsRequest { name: name.to_owned(), count, is_fixed: Some(true) };
    TabletAdminClient::new(channel).set_tablets(request).await.map(drop)
}
