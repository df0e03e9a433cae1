//! Leaves one node too little disk space for its replicas, while the others have room.

use super::{Injector, bulk, machines};
use crate::cluster::{Cluster, REPLICATION_FACTOR, require};
use crate::machine::LogTail;
use crate::operator::Remedy;
use crate::schedule::Change;
use crate::system::Result;
use std::time::Duration;
use treering_client::proto::Level;

const TABLET_COUNT: u32 = 16;
const VALUE_BYTES: usize = 10 << 10;
/// It keeps the writes slower than the moves.
const BATCH_PAUSE: Duration = Duration::from_millis(40);
/// The free space of a small disk, and the data that its node would get with its weight.
const ROOM_BYTES: u64 = 24 << 20;
const OVERFLOW_BYTES: usize = 28 << 20;
/// The data of a node whose disk is then filled by another file.
const SHARE_BYTES: usize = 12 << 20;

/// Writes more than fits on the victim's disk. Its replicas must leave before the disk is full.
pub(super) fn overflow(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    injector.cluster.machines[victim].shrink_disk(ROOM_BYTES)?;
    let log = LogTail::new(victim)?;
    load(injector, victim, OVERFLOW_BYTES)?;
    if machines::reports_full_disk(&log) {
        injector.tally.violations.push(format!("Filled: the small disk of machine {victim}"));
    }
    await_relief(injector, Change::SmallDisk, victim, false)
}

/// Fills the victim's disk with another file, and does what `treering status` advises.
pub(super) fn fill(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    load(injector, victim, SHARE_BYTES)?;
    if machines::fill_disk(injector, victim)? {
        injector.cluster.note("the disk is full");
        return await_relief(injector, Change::FullNode, victim, true);
    }
    injector.count(Change::FullNode, false);
    machines::free_disk(injector, victim)
}

/// Drops the data, and gives the victim its weight back.
pub(super) fn finish(cluster: &mut Cluster, victim: usize) -> Result<()> {
    cluster.drop_keyspace(bulk::KEYSPACE)?;
    let node = cluster.machines[victim].node.ok_or("the machine has no node")?;
    cluster.wait("the weight to be restored", |cluster| {
        cluster.command(cluster.contact(), &format!("node set-weight {node} 100")).map(drop)
    })
}

/// Writes a new keyspace, of which the victim's share is `share_bytes`.
fn load(injector: &mut Injector<'_>, victim: usize, share_bytes: usize) -> Result<()> {
    let (cluster, random) = (&mut *injector.cluster, &mut injector.random);
    let (engine, node) = (*random.pick(&cluster.engines), cluster.machines[victim].node);
    cluster.create_keyspace(bulk::KEYSPACE, engine, TABLET_COUNT)?;
    let keyspaces = cluster.status(cluster.contact())?.keyspaces;
    let tablets =
        keyspaces.iter().filter(|it| it.name == bulk::KEYSPACE).flat_map(|it| &it.tablets);
    let held_count = tablets.filter(|it| it.members.iter().any(|id| Some(*id) == node)).count();
    // Each of the other nodes must have room for all of it.
    let total_bytes = share_bytes * (TABLET_COUNT as usize) / held_count.max(1);
    let total_bytes = total_bytes.min(REPLICATION_FACTOR * share_bytes);
    cluster.note(format!("writing {} MiB with the {} engine", total_bytes >> 20, engine.name()));
    let members = cluster.members();
    for _ in 0..total_bytes / (bulk::BATCH_COUNT * VALUE_BYTES) {
        cluster.wait("a batch to be written", |cluster| {
            cluster.call(*random.pick(&members), async |channel| {
                bulk::put_batch(channel, VALUE_BYTES, Level::Quorum, random).await
            })
        })?;
        std::thread::sleep(BATCH_PAUSE);
    }
    Ok(())
}

/// Waits until the status shows no problem and no move, and then frees the victim's disk.
fn await_relief(
    injector: &mut Injector<'_>,
    change: Change,
    victim: usize,
    follows_remedies: bool,
) -> Result<()> {
    let (cluster, mut followed) = (&mut *injector.cluster, Vec::new());
    let other = cluster.members().into_iter().find(|it| *it != victim).unwrap_or(victim);
    let started_at = cluster.now();
    cluster.wait(&format!("the problems of {change:?} to end"), |cluster| {
        let (text, remedies) = cluster.advice(other)?;
        for remedy in remedies.iter().filter(|_| follows_remedies) {
            if !followed.contains(&remedy.command) && follow(cluster, other, victim, remedy)? {
                cluster.note(format!("followed the remedy `{}`", remedy.command));
                followed.push(remedy.command.clone());
            }
        }
        require(remedies.is_empty(), format!("after {followed:?}, the status is\n{text}"))?;
        cluster.status_at_rest().map(drop)
    })?;
    let elapsed_s = (cluster.now() - started_at).as_secs_f64();
    injector.tally.measurements.push(format!("recovery from {change:?}: {elapsed_s:.1} s"));
    injector.count(change, true);
    machines::free_disk(injector, victim)
}

/// Runs a remedy that changes the cluster. Returns false for one that only shows something.
fn follow(
    cluster: &mut Cluster,
    contact: usize,
    victim: usize,
    Remedy { purpose, command }: &Remedy,
) -> std::result::Result<bool, String> {
    if purpose.starts_with("Restart node") {
        let machine = &mut cluster.machines[victim];
        return machine
            .kill()
            .and_then(|_| machine.start())
            .map(|()| true)
            .map_err(|it| it.to_string());
    }
    match command.strip_prefix("treering ").filter(|it| it.starts_with("node drain")) {
        Some(arguments) => cluster.command(contact, arguments).map(|_| true),
        None => Ok(false),
    }
}
