//! Makes the autoscaler add and remove nodes, through its bounds.
//!
//! It is on during all rounds, so it also replaces the nodes that count as dead.

use super::{Injector, changes, rebuild};
use crate::cluster::{Cluster, REPLICATION_FACTOR, require};
use crate::network::MACHINE_COUNT;
use crate::system::Result;
use treering_client::proto::GetAutoscaleRequest;
use treering_client::proto::autoscale_client::AutoscaleClient;

fn configure(cluster: &mut Cluster, mode: &str, min: usize, max: usize) -> Result<()> {
    // The load of a starved machine must not decide.
    let arguments =
        format!("autoscale {mode} --min {min} --max {max} --grow-delay 2h --shrink-delay 2h");
    cluster.wait("the autoscaler to be configured", |cluster| {
        cluster.command(cluster.contact(), &arguments).map(drop)
    })
}

/// Ends the autoscaler's step, which may wait for a machine that does not exist, and leaves it on.
pub(super) fn reset(cluster: &mut Cluster) -> Result<()> {
    with_releases(cluster, |cluster| {
        configure(cluster, "dry-run", REPLICATION_FACTOR, MACHINE_COUNT)?;
        await_count(cluster, |_| true)
    })?;
    configure(cluster, "on", REPLICATION_FACTOR, MACHINE_COUNT)
}

/// Raises the minimum by 1, and returns the machine that the autoscaler will add.
pub(super) fn begin_growth(injector: &mut Injector<'_>) -> Result<usize> {
    if injector.cluster.spare_machine().is_none() {
        let victim = rebuild::choose_victim(injector)?;
        injector.cluster.note(format!("machine {victim} leaves, to make room for the autoscaler"));
        changes::remove(injector, victim)?;
    }
    let spare = injector.cluster.spare_machine().ok_or("no machine is left for a new node")?;
    let count = injector.cluster.members().len();
    configure(injector.cluster, "on", count + 1, MACHINE_COUNT)?;
    Ok(spare)
}

/// Waits until the node that the autoscaler adds on `machine` has replicas.
pub(super) fn finish_growth(cluster: &mut Cluster, machine: usize) -> Result<()> {
    cluster.wait("the autoscaler to add a node", |cluster| {
        require(cluster.machines[machine].node.is_some(), format!("machine {machine} has none"))
    })?;
    rebuild::await_share(cluster, machine)
}

/// Lets the autoscaler add a node, lowers the maximum by 1, and returns the machine that must go.
pub(super) fn begin_shrink(injector: &mut Injector<'_>) -> Result<usize> {
    loop {
        let (machine, cluster) = (begin_growth(injector)?, &mut *injector.cluster);
        finish_growth(cluster, machine)?;
        let count = cluster.members().len();
        await_count(cluster, |it| it == count)?;
        if rebuild::has_neighbor(cluster, machine) {
            cluster.machines[machine].is_removable = true;
            return configure(cluster, "on", REPLICATION_FACTOR, count - 1).map(|()| machine);
        }
    }
}

pub(super) fn finish_shrink(cluster: &mut Cluster, machine: usize) -> Result<()> {
    let install_count = cluster.machines[machine].install_count;
    with_releases(cluster, |cluster| {
        cluster.wait("the autoscaler to release a machine", |cluster| {
            let machine = &cluster.machines[machine];
            match machine.is_installed() && machine.install_count == install_count {
                true => Err(cluster.command(cluster.contact(), "autoscale status")?),
                false => Ok(()),
            }
        })
    })
}

/// Lets the autoscaler remove its nodes, and release their machines, during `action`.
fn with_releases(
    cluster: &mut Cluster,
    action: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    cluster.provisioner.allow_releases(&mut cluster.machines, true);
    action(cluster).map(|()| cluster.provisioner.allow_releases(&mut cluster.machines, false))
}

/// Waits until no step is in progress, and the number of data nodes is accepted.
fn await_count(cluster: &mut Cluster, accepts: impl Fn(usize) -> bool) -> Result<()> {
    cluster.wait("the autoscaler to finish its step", |cluster| {
        let status = cluster.call(cluster.contact(), async |channel| {
            Ok(AutoscaleClient::new(channel)
                .get_autoscale(GetAutoscaleRequest {})
                .await?
                .into_inner())
        })?;
        let is_done = status.step.is_none() && accepts(status.data_nodes as usize);
        require(is_done, format!("{} data nodes; {}", status.data_nodes, status.explanation))
    })
}
