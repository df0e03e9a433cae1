//! Leaves one node too little disk space for its replicas, while the others have room.

use super::{Injector, bulk, machines};
use crate::cluster::{Cluster, Engine, REPLICATION_FACTOR, require};
use crate::machine::LogTail;
use crate::operator::Remedy;
use crate::schedule::Change;
use crate::system::{CpuTime, IDLE_PERCENT_MIN, Result};
use std::time::Duration;
use treering_client::proto::{KeyspaceStatus, Level, Segment, StatusResponse};

const TABLET_COUNT: u32 = 16;
const VALUE_BYTES: usize = 32 << 10;
/// The growth of the victim's data. It fills a small disk in about 10 s, and moves take less.
const GROWTH_BYTES_PER_S: f64 = (3 << 19) as f64;
/// The free space of a small disk beyond its reserve. Its node would get more data than that with
/// its weight.
const ROOM_BYTES: usize = 20 << 20;
/// The data of a node whose disk becomes full.
const SHARE_BYTES: usize = 8 << 20;

/// Writes more than fits on the victim's disk. Its replicas must leave before the disk is full.
pub(super) fn overflow(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    leave_room(injector.cluster, victim)?;
    let (log, cpu_time) = (LogTail::new(victim)?, CpuTime::now()?);
    load(injector, victim, ROOM_BYTES + ROOM_BYTES / 8)?;
    let idle_percent = CpuTime::now()?.idle_percent_since(cpu_time);
    let node = injector.cluster.machines[victim].node;
    let nodes = injector.cluster.status(victim).unwrap_or_default().nodes;
    let is_limited = nodes.iter().any(|it| Some(it.id) == node && it.is_limited_by_space);
    await_relief(injector, Change::SmallDisk, victim, &[])?;
    let was_full = machines::reports_full_disk(&log);
    if was_full {
        let text = format!("Filled: the disk of machine {victim}, with CPUs {idle_percent}% idle");
        match idle_percent < IDLE_PERCENT_MIN {
            true => injector.tally.undecided.push(text),
            false => injector.tally.violations.push(text),
        }
    }
    injector.count(Change::SmallDisk, is_limited || was_full);
    Ok(())
}

/// Shrinks the victim's disk in steps, because the reserve shrinks with it.
fn leave_room(cluster: &mut Cluster, victim: usize) -> Result<()> {
    let mut kept_bytes = u64::MAX;
    loop {
        let (node, mut reserve_bytes) = (cluster.machines[victim].node, 0);
        cluster.wait("the victim's load", |cluster| {
            let mut nodes = cluster.status(victim)?.nodes.into_iter();
            let load = nodes.find(|it| Some(it.id) == node).and_then(|it| it.load);
            reserve_bytes = load.ok_or("no load is reported")?.disk_reserve_bytes;
            Ok(())
        })?;
        if reserve_bytes + (1 << 20) > kept_bytes {
            cluster.note(format!("the reserve is {} KiB", reserve_bytes >> 10));
            return Ok(());
        }
        kept_bytes = reserve_bytes;
        cluster.machines[victim].shrink_disk(ROOM_BYTES as u64 + kept_bytes)?;
    }
}

/// Lets the victim fill its disk while balancing is suspended. The advised drain must free it.
pub(super) fn fill_with_data(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    let (other, log) = (other_member(injector.cluster, victim), LogTail::new(victim)?);
    let stop = |cluster: &mut Cluster| cluster.command(other, "node stop-rebalancing").map(drop);
    injector.cluster.wait("balancing to be suspended", stop)?;
    injector.cluster.machines[victim].shrink_disk(SHARE_BYTES as u64)?;
    load(injector, victim, SHARE_BYTES + SHARE_BYTES / 4)?;
    injector.count(Change::FullNode, machines::reports_full_disk(&log));
    await_relief(injector, Change::FullNode, victim, &["node drain"])?;
    // A restart ends the suspension.
    injector.cluster.machines[other].kill()?;
    injector.cluster.machines[other].start()
}

/// Fills the victim's disk with another file, which also takes its reserve.
pub(super) fn fill_with_file(injector: &mut Injector<'_>, victim: usize) -> Result<()> {
    load(injector, victim, SHARE_BYTES)?;
    let is_full = machines::fill_disk(injector, victim)?;
    injector.count(Change::Neighbor, is_full);
    await_relief(injector, Change::Neighbor, victim, &["node drain", "node remove"])
}

/// Drops the data, and gives the victim its weight back unless it was removed.
pub(super) fn finish(cluster: &mut Cluster, victim: usize) -> Result<()> {
    cluster.drop_keyspace(bulk::KEYSPACE)?;
    let Some(node) = cluster.machines[victim].node else { return Ok(()) };
    cluster.wait("the weight to be restored", |cluster| {
        cluster.command(cluster.contact(), &format!("node set-weight {node} 100")).map(drop)
    })
}

fn other_member(cluster: &Cluster, victim: usize) -> usize {
    cluster.members().into_iter().find(|it| *it != victim).unwrap_or(victim)
}

fn bulk_keyspace(status: &StatusResponse) -> Option<&KeyspaceStatus> {
    status.keyspaces.iter().find(|it| it.name == bulk::KEYSPACE)
}

/// Writes a new keyspace, of which the victim's share is `share_bytes`.
fn load(injector: &mut Injector<'_>, victim: usize, share_bytes: usize) -> Result<()> {
    let (cluster, random) = (&mut *injector.cluster, &mut injector.random);
    let (engine, node) = (*random.pick(&cluster.engines), cluster.machines[victim].node);
    cluster.create_keyspace(bulk::KEYSPACE, engine, TABLET_COUNT)?;
    let status = cluster.status(cluster.contact())?;
    let tablets = bulk_keyspace(&status).into_iter().flat_map(|it| &it.tablets);
    let held_count = tablets.filter(|it| it.members.iter().any(|id| Some(*id) == node)).count();
    // Each of the other nodes must have room for all of it.
    let total_bytes = share_bytes * (TABLET_COUNT as usize) / held_count.max(1);
    let total_bytes = total_bytes.min(REPLICATION_FACTOR * share_bytes);
    cluster.note(format!("writing {} MiB with the {} engine", total_bytes >> 20, engine.name()));
    let members = cluster.members();
    // A Raft replica also keeps each value in its log.
    let copy_count = held_count * if engine == Engine::Raft { 2 } else { 1 };
    let batch_bytes = bulk::BATCH_COUNT * VALUE_BYTES;
    let stored_bytes = batch_bytes * copy_count / TABLET_COUNT as usize;
    let interval = Duration::from_secs_f64(stored_bytes as f64 / GROWTH_BYTES_PER_S);
    for _ in 0..total_bytes / batch_bytes {
        let due = cluster.now() + interval;
        cluster.wait("a batch to be written", |cluster| {
            cluster.call(*random.pick(&members), async |channel| {
                bulk::put_batch(channel, VALUE_BYTES, Level::Quorum, random).await
            })
        })?;
        std::thread::sleep(due.saturating_sub(cluster.now()));
    }
    cluster.note("the data is written");
    Ok(())
}

/// Waits until the status shows no problem and all replicas accept writes, and then frees the
/// victim's disk. It runs the advised restarts, and the commands that begin with one of `allowed`.
fn await_relief(
    injector: &mut Injector<'_>,
    change: Change,
    victim: usize,
    allowed: &[&str],
) -> Result<()> {
    let (cluster, random, mut followed) =
        (&mut *injector.cluster, &mut injector.random, Vec::new());
    let (other, started_at) = (other_member(cluster, victim), cluster.now());
    cluster.wait(&format!("the problems of {change:?} to end"), |cluster| {
        let (text, remedies) = cluster.advice(other)?;
        for remedy in &remedies {
            if !followed.contains(&remedy.command)
                && follow(cluster, victim, remedy, allowed).map_err(|error| error.to_string())?
            {
                cluster.note(format!("followed the remedy `{}`", remedy.command));
                followed.push(remedy.command.clone());
            }
        }
        require(remedies.is_empty(), format!("after {followed:?}, the status is\n{text}"))?;
        let status = cluster.status_at_rest()?;
        // This does not rely on the status. A Raft write cannot wait for all replicas.
        let is_raft = bulk_keyspace(&status).is_some_and(|it| it.engine == "raft");
        let level = if is_raft { Level::Quorum } else { Level::All };
        cluster.call(other, async |it| bulk::put_batch(it, VALUE_BYTES, level, random).await)?;
        let mut tablets = (0..TABLET_COUNT).map(|index| Segment { index, count: TABLET_COUNT });
        tablets.try_for_each(|it| cluster.scan(other, bulk::KEYSPACE, it, Level::All).map(drop))
    })?;
    let elapsed_s = (cluster.now() - started_at).as_secs_f64();
    let line = format!("recovery from {change:?}: {elapsed_s:.1} s, after {followed:?}");
    injector.tally.measurements.push(line);
    match cluster.machines[victim].is_installed() {
        true => machines::free_disk(injector, victim),
        false => Ok(()),
    }
}

/// Runs a remedy for the victim, and returns false if it is not allowed.
fn follow(cluster: &mut Cluster, victim: usize, remedy: &Remedy, allowed: &[&str]) -> Result<bool> {
    let (other, machine) = (other_member(cluster, victim), &mut cluster.machines[victim]);
    if remedy.purpose.starts_with("Restart node") {
        machine.kill()?;
        return machine.start().map(|()| true);
    }
    let arguments = remedy.command.strip_prefix("treering ").unwrap_or_default();
    // The advice for a node that is lost for good does not apply.
    if !allowed.iter().any(|it| arguments.starts_with(it)) || arguments.contains("--dead") {
        return Ok(false);
    }
    let is_removal = arguments.starts_with("node remove");
    machine.is_leaving = is_removal;
    cluster.command(other, arguments)?;
    if is_removal {
        cluster.machines[victim].destroy()?;
    }
    Ok(true)
}
