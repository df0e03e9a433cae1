//! Lowers the replication factor while a node is down, and checks that all keys stay readable.

use super::Injector;
use crate::cluster::{Cluster, Progress, TABLET_COUNT, require};
use crate::keys::PlainKey;
use crate::schedule::Trial;
use crate::system::Result;
use std::time::Duration;
use treering_client::proto::{Level, SetFactorRequest};

/// The time limit for reading all keys, once the tablets have their new replicas.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(injector: &mut Injector<'_>) -> Result<()> {
    let (members, _) = injector.draw_members();
    let (victim, survivor) = (members[0], members[1]);
    let (mut factors, mut keys) = (Vec::new(), Vec::new());
    for engine in injector.cluster.engines.clone() {
        let name = format!("lowered-{}", engine.name());
        injector.cluster.create_keyspace(&name, engine, TABLET_COUNT)?;
        keys.extend(PlainKey::covering(&name, "key"));
        factors.push((name, 1 + injector.random.below(2) as u32));
    }
    for key in &keys {
        injector.cluster.wait("a key to be written", |cluster| {
            cluster.call(victim, async |it| key.put(it, key.name.clone(), Level::Quorum).await)
        })?;
    }
    injector.cluster.note(format!("LowerFactor to {factors:?}, with machine {victim} down"));
    let is_killed = injector.cluster.machines[victim].kill()?;
    // The failure detector takes 1.8 s, so some requests arrive before it reacts.
    injector.idle(0, 2600)?;

    let cluster = &mut *injector.cluster;
    for (name, replicas) in &factors {
        let request = SetFactorRequest {
            name: name.clone(),
            replicas: *replicas,
            ..SetFactorRequest::default()
        };
        cluster.wait("a lower factor to be accepted", |cluster| {
            cluster.admin(survivor, async |mut it| it.set_factor(request.clone()).await).map(drop)
        })?;
    }
    cluster
        .wait("the lower factors to take effect", |it| require_factors(it, survivor, &factors))?;
    cluster.note("the lower factors are in effect");
    let mut readable = await_readable(cluster, survivor, &keys)?;
    cluster.machines[victim].start()?;
    cluster.await_serving()?;
    cluster.note(format!("machine {victim} has returned"));
    readable = readable.and(await_readable(cluster, victim, &keys)?);
    injector
        .tally
        .violations
        .extend(readable.err().map(|it| format!("Unreadable: LowerFactor: {it}")));
    factors.iter().try_for_each(|(name, _)| cluster.drop_keyspace(name))?;
    injector.count(Trial::LowerFactor, is_killed);
    Ok(())
}

fn require_factors(cluster: &Cluster, machine: usize, factors: &[(String, u32)]) -> Progress {
    let keyspaces = cluster.status(machine)?.keyspaces;
    factors.iter().try_for_each(|(name, factor)| {
        let keyspace =
            keyspaces.iter().find(|it| it.name == *name).ok_or("a keyspace is missing")?;
        let is_lowered = keyspace.tablets.iter().all(|it| it.members.len() == *factor as usize);
        require(
            is_lowered && keyspace.moves_left == 0,
            format!("{name} has {:?}", keyspace.tablets),
        )
    })
}

/// Reads every key through `machine`. A request that fails is repeated, but a wrong value is final.
fn await_readable(cluster: &mut Cluster, machine: usize, keys: &[PlainKey]) -> Result<Progress> {
    let mut intact = Ok(());
    let answered = cluster.wait_within(READ_TIMEOUT, "the keys to be readable", |cluster| {
        keys.iter().try_for_each(|key @ PlainKey { keyspace, name }| {
            let value = cluster.call(machine, async |channel| key.get(channel).await)?;
            if value.as_deref() != Some(name.as_bytes()) {
                intact = Err(format!("machine {machine} read {value:?} from {name} in {keyspace}"));
            }
            Ok(())
        })
    })?;
    Ok(intact.and(answered))
}
