//! Fills the disks of all nodes with data, and checks that deletes and a drop make room again.

use super::{Injector, bulk, machines};
use crate::cluster::{Cluster, Engine, Progress, TABLET_COUNT, require};
use crate::keys::PlainKey;
use crate::schedule::Trial;
use crate::system::Result;
use std::time::Duration;
use treering_client::proto::Level;
use treering_random::Random;

/// A file takes all space but this. The nodes must fill the rest themselves, because they keep
/// their reserve only from their own writes.
const ROOM_BYTES: u64 = 8 << 20;
/// A disk that rejects large values still has room for small ones.
const VALUE_SIZES_BYTES: [usize; 3] = [64 << 10, 8 << 10, 1 << 10];
/// A nearly full node throttles its writes while it collects garbage.
const FILL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit of each step on the full disks.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(injector: &mut Injector<'_>) -> Result<()> {
    let (members, _) = injector.draw_members();
    let cluster = &mut *injector.cluster;
    cluster.create_keyspace(bulk::KEYSPACE, Engine::Quorum, TABLET_COUNT)?;
    let keys: Vec<_> =
        cluster.engines.iter().flat_map(|it| PlainKey::covering(it.name(), "doomed")).collect();
    cluster.wait("the keys to be written", |cluster| put_all(cluster, members[0], &keys))?;
    cluster.note("AllDisksFull begins");
    members.iter().try_for_each(|it| cluster.machines[*it].shrink_disk(ROOM_BYTES))?;
    let is_full = fill(cluster, members[0], &mut injector.random)?;
    if is_full {
        cluster.note("all disks are full");
        match make_room(cluster, members[0], &keys)? {
            Ok(times) => {
                injector.tally.measurements.push(format!("recovery from AllDisksFull: {times}"))
            }
            Err(reason) => {
                injector.tally.violations.push(format!("Unavailable: AllDisksFull: {reason}"))
            }
        }
    }
    injector.count(Trial::AllDisksFull, is_full);
    members.iter().try_for_each(|machine| machines::free_disk(injector, *machine))?;
    injector.cluster.await_serving()?;
    injector.cluster.drop_keyspace(bulk::KEYSPACE)
}

/// Writes until a small put at `ONE` fails for lack of space, which shows that all 3 replicas are
/// full at once. Returns false if none does.
fn fill(cluster: &mut Cluster, machine: usize, random: &mut Random) -> Result<bool> {
    let (mut size_index, mut success_count) = (0, 0);
    let progress = cluster.wait_within(FILL_TIMEOUT, "the disks to fill", |cluster| {
        let value_bytes = VALUE_SIZES_BYTES[size_index];
        let result = cluster
            .call(machine, async |it| bulk::put_batch(it, value_bytes, Level::One, random).await);
        success_count = if result.is_ok() { success_count + 1 } else { 0 };
        if result.as_ref().is_err_and(|error| error.contains("no space left")) {
            size_index += 1;
        } else if success_count >= 6 {
            // A compaction has freed more space than small values would soon fill.
            (size_index, success_count) = (size_index.saturating_sub(1), 0);
        }
        let is_full = size_index == VALUE_SIZES_BYTES.len();
        require(is_full, format!("puts of {value_bytes} bytes returned {result:?}"))
    })?;
    Ok(progress.map_err(|reason| cluster.note(reason)).is_ok())
}

/// Deletes `keys`, drops the bulk keyspace, and writes `keys` again. Returns the time of each step,
/// or the reason why one failed.
fn make_room(
    cluster: &mut Cluster,
    machine: usize,
    keys: &[PlainKey],
) -> Result<std::result::Result<String, String>> {
    type Step<'a> = &'a dyn Fn(&mut Cluster) -> Progress;
    let steps: [(&str, Step<'_>); 3] = [
        ("deletes", &|cluster| keys.iter().try_for_each(|key| delete(cluster, machine, key))),
        ("the drop", &|cluster| cluster.try_drop(bulk::KEYSPACE)),
        ("puts", &|cluster| put_all(cluster, machine, keys)),
    ];
    let mut times = Vec::new();
    for (name, step) in steps {
        let started_at = cluster.now();
        if let Err(reason) = cluster.wait_within(STEP_TIMEOUT, name, step)? {
            return Ok(Err(reason));
        }
        cluster.note(format!("{name} succeeded"));
        let time = cluster.now() - started_at;
        times.push(format!("{name} took {:.1} s", time.as_secs_f64()));
        if time > STEP_TIMEOUT {
            return Ok(Err(times.join(", ")));
        }
    }
    Ok(Ok(times.join(", ")))
}

fn delete(cluster: &Cluster, machine: usize, key: &PlainKey) -> Progress {
    let result = cluster.call(machine, async |channel| {
        key.delete(channel.clone()).await?;
        key.get(channel).await
    });
    let value = result.map_err(|reason| format!("in keyspace {}: {reason}", key.keyspace))?;
    require(value.is_none(), format!("a deleted key of {} still has a value", key.keyspace))
}

fn put_all(cluster: &Cluster, machine: usize, keys: &[PlainKey]) -> Progress {
    keys.iter().try_for_each(|key| {
        cluster.call(machine, async |it| key.put(it, "value", Level::Quorum).await)
    })
}
