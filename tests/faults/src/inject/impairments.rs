//! Impairs one of three healthy nodes, and checks that the cluster stays available.

use super::{Injector, machines};
use crate::availability::{BASELINE_DURATION, Check, KEYSPACE_PREFIX, Probes};
use crate::cluster::{Cluster, Engine, gauge, require};
use crate::freezer::Freezer;
use crate::schedule::{Impairment, Statement, name};
use crate::system::{CpuTime, PATIENCE, Result};
use std::time::Duration;

/// A fault lasts at least this long, so that an outage that begins at the limit of 5 s is noticed.
const HOLD_MIN: Duration = Duration::from_secs(8);
/// A fault ends after this time, even if the probes have not recovered.
const HOLD_MAX: Duration = Duration::from_secs(20);
/// The probes run for this long before a fault, so that the client has begun its health checks.
const WARM_UP_DURATION: Duration = Duration::from_secs(1);
/// How long to wait for the victim to lead a tablet, which makes its fault harder to tolerate.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
/// These are about 100 times the time of a sync, and of a round trip between two nodes.
const SLOW_DISK_PERIOD: Duration = Duration::from_millis(100);
const SLOW_NETWORK_DELAY_MS: u64 = 50;

/// A fault in progress.
struct Fault {
    impairment: Impairment,
    victim: usize,
    started_at: Duration,
    freezer: Option<Freezer>,
    /// True if the effect was observed when the fault began.
    has_fired: bool,
}

pub(super) fn run(injector: &mut Injector<'_>, impairment: Impairment) -> Result<()> {
    let members = choose_victim(injector, impairment)?;
    // Both ends of a cut link have a path through the third node.
    let healthy = &members[usize::from(impairment != Impairment::CutLink)..];
    let is_slow = matches!(impairment, Impairment::SlowDisk | Impairment::SlowNetwork);
    let mut probes = start_probes(injector.cluster, &members, healthy, is_slow)?;
    let cpu_time = CpuTime::now()?;
    probes.take_lag_max();
    let mut fault = begin(injector, impairment, &members)?;
    let fills_disk = impairment == Impairment::OneFullDisk;
    if fills_disk {
        // The node is unaffected until it has used up the space that it had preallocated.
        let now = injector.cluster.now();
        fault.started_at = probes.first_interruption(fault.started_at, now).unwrap_or(now);
    }
    healthy.iter().for_each(|machine| probes.add_metadata(*machine));

    let timed = if is_slow { injector.cluster.engines.clone() } else { Vec::new() };
    let check = Check { probes: &probes, fault_at: fault.started_at, timed };
    injector.cluster.watch(HOLD_MAX, |cluster| {
        let now = cluster.now();
        let machine = &mut cluster.machines[fault.victim];
        if fills_disk {
            // The node frees space when it deletes files.
            machine.fill_disk();
        }
        check.poll(now) && now >= fault.started_at + HOLD_MIN && !machine.is_stopping()
    })?;
    let idle_percent = CpuTime::now()?.idle_percent_since(cpu_time);
    let evidence =
        check.report(&name(impairment), injector.cluster.now(), idle_percent, injector.tally);
    evidence.into_iter().for_each(|line| injector.cluster.note(line));
    drop(probes);
    check_statements(injector, impairment, &members)?;

    let has_fired = end(injector, fault)?;
    injector.count(impairment, has_fired);
    injector.cluster.note(format!("{impairment:?} ends"));
    injector.cluster.await_serving()?;
    injector.cluster.wait("the keyspaces of the probes to be dropped", |cluster| {
        let mut keyspaces = cluster.status(cluster.contact())?.keyspaces;
        keyspaces.retain(|it| it.name.starts_with(KEYSPACE_PREFIX));
        keyspaces.iter().try_for_each(|it| cluster.try_drop(&it.name))
    })
}

/// Acts on the statements of the impaired cluster. `members` has the victim first.
fn check_statements(
    injector: &mut Injector<'_>,
    impairment: Impairment,
    members: &[usize],
) -> Result<()> {
    use Impairment::{CutLink, Deaf, Mute, SlowNetwork};
    let is_stuck = !matches!(impairment, CutLink | Deaf | Mute | SlowNetwork);
    // The stop of a healthy node is the harder one to predict.
    let machines = Vec::from_iter(members[usize::from(is_stuck)..].iter().rev().copied());
    if injector.random.one_in(3) {
        injector.check(Statement::Restore, &machines)?;
    }
    if impairment == CutLink || injector.random.one_in(3) {
        injector.check(Statement::CanStop, &machines)?;
    }
    Ok(())
}

/// Waits until no earlier fault has any effect. Returns the members, with the victim first.
fn choose_victim(injector: &mut Injector<'_>, impairment: Impairment) -> Result<Vec<usize>> {
    let (mut members, _) = injector.draw_members();
    let (cluster, mut leader) = (&mut *injector.cluster, 0);
    cluster.wait("all nodes to be healthy", |cluster| {
        let status = cluster.status_at_rest()?;
        leader = status.leader;
        status.nodes.iter().try_for_each(|node| {
            let is_connected = node.unreachable.is_empty() && node.relayed.is_empty();
            require(is_connected && !node.is_starting, format!("node {} is not connected", node.id))
        })
    })?;
    let is_leader = |machine: usize| cluster.machines[machine].node == Some(leader);
    if matches!(impairment, Impairment::Deaf | Impairment::FrozenDisk) || injector.random.one_in(2)
    {
        members.sort_by_key(|machine| !is_leader(*machine));
    }
    let leader_machine =
        members.iter().copied().find(|it| is_leader(*it)).ok_or("no member leads")?;
    let (victim, mut tablet_count) = (members[0], 0);
    cluster.watch(LEADERSHIP_TIMEOUT, |cluster| {
        tablet_count = cluster.local_status(victim).map_or(0, |it| gauge(&it.0, "raft leaders"));
        tablet_count > 0 || !cluster.engines.contains(&Engine::Raft)
    })?;
    cluster.note(format!(
        "machine {leader_machine} is the metadata leader, and machine {victim} leads \
         {tablet_count} tablets"
    ));
    Ok(members)
}

/// Starts the reads and writes, and waits until they succeed in the healthy cluster.
fn start_probes(
    cluster: &mut Cluster,
    members: &[usize],
    healthy: &[usize],
    is_slow: bool,
) -> Result<Probes> {
    let mut probes = Probes::new(cluster.now());
    probes.add_client(members, &cluster.engines, is_slow)?;
    healthy.iter().for_each(|machine| probes.add_node(*machine, &cluster.engines));
    cluster.watch(if is_slow { BASELINE_DURATION } else { WARM_UP_DURATION }, |_| false)?;
    cluster.wait("the probes to succeed without a fault", |_| probes.require_successes())?;
    Ok(probes)
}

fn begin(injector: &mut Injector<'_>, impairment: Impairment, members: &[usize]) -> Result<Fault> {
    let (victim, (own, others)) = (members[0], members.split_at(1));
    injector.cluster.note(match impairment {
        Impairment::CutLink => format!("{impairment:?} between machines {:?}", &members[..2]),
        _ => format!("{impairment:?} on machine {victim}"),
    });
    let started_at = injector.cluster.now();
    let mut fault = Fault { impairment, victim, started_at, freezer: None, has_fired: false };
    let (network, machine) = (&mut injector.network, &mut injector.cluster.machines[victim]);
    match impairment {
        Impairment::Deaf => network.cut(others, own)?,
        Impairment::Mute => network.cut(own, others)?,
        Impairment::CutLink => {
            network.cut(own, &others[..1])?;
            network.cut(&others[..1], own)?;
        }
        Impairment::SlowNetwork => network.slow_down(victim, SLOW_NETWORK_DELAY_MS)?,
        Impairment::FrozenDisk => fault.freezer = Some(Freezer::start(machine, PATIENCE)?),
        Impairment::SlowDisk => fault.freezer = Some(Freezer::start(machine, SLOW_DISK_PERIOD)?),
        Impairment::Crash => fault.has_fired = machine.kill()?,
        Impairment::Hang => machine.signal(libc::SIGSTOP)?,
        Impairment::Sigterm => machine.terminate()?,
        Impairment::OneFullDisk => {
            fault.has_fired = machines::fill_disk(injector, victim)?;
            injector.cluster.note("the disk is full");
        }
    }
    Ok(fault)
}

/// Ends a fault. Returns true if its effect was observed.
fn end(injector: &mut Injector<'_>, fault: Fault) -> Result<bool> {
    let Fault { impairment, victim, freezer, has_fired, .. } = fault;
    let machine = &mut injector.cluster.machines[victim];
    match impairment {
        Impairment::Deaf | Impairment::Mute | Impairment::CutLink | Impairment::SlowNetwork => {
            injector.network.heal()
        }
        Impairment::FrozenDisk | Impairment::SlowDisk => {
            freezer.map_or(Ok(false), |mut it| it.stop())
        }
        Impairment::Crash => machine.start().map(|()| has_fired),
        Impairment::Hang => {
            let is_paused = machine.is_paused()?;
            machine.signal(libc::SIGCONT).map(|()| is_paused)
        }
        Impairment::Sigterm if machine.is_stopping() => {
            Err(format!("the server on machine {victim} ignored SIGTERM for {HOLD_MAX:?}").into())
        }
        Impairment::Sigterm => Ok(true),
        Impairment::OneFullDisk => machines::free_disk(injector, victim).map(|()| has_fired),
    }
}
