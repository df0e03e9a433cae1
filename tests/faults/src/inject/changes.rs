//! Changes after which the cluster has to copy tablets. They continue during later rounds.

use super::{Injector, corruption, rebuild, scaling, space};
use crate::cluster::{Cluster, REPLICATION_FACTOR, require};
use crate::machine::Admission;
use crate::network::MACHINE_COUNT;
use crate::schedule::Change;
use crate::system::Result;
use treering_client::proto::{ChangeNodeRequest, RemoveNodeRequest};

/// Starts a change without waiting for it. Returns the change and the machine that it affects.
pub(super) fn begin(injector: &mut Injector<'_>, change: Change) -> Result<(Change, usize)> {
    let (members, _) = injector.draw_members();
    let change = match change {
        Change::Drain if members.len() == REPLICATION_FACTOR => Change::Join,
        Change::Join if members.len() == MACHINE_COUNT => Change::Drain,
        change => change,
    };
    let spare = injector.cluster.spare_machine();
    let index = match change {
        Change::Join => spare.ok_or("no machine is left for a new node")?,
        Change::Rebuild | Change::SmallDisk | Change::FullNode | Change::Neighbor => {
            rebuild::choose_victim(injector)?
        }
        Change::ScaleUp => scaling::begin_growth(injector)?,
        Change::ScaleDown => scaling::begin_shrink(injector)?,
        _ => members[0],
    };
    injector.cluster.note(format!("{change:?} of machine {index}"));
    let machine = &mut injector.cluster.machines[index];
    match (change, machine.node) {
        (Change::ScaleUp | Change::ScaleDown, _) => {}
        (_, None) | (Change::Join, _) => machine.install(Admission::Join)?,
        (Change::Replacement, Some(node)) => {
            machine.destroy()?;
            machine.install(Admission::Replace(node))?;
        }
        // The request may fail during a partition. `finish` repeats it.
        (Change::Drain, Some(node)) => drop(drain(injector.cluster, members[1], node)),
        (Change::Corruption, _) => corruption::corrupt_values(injector, index)?,
        (Change::FileCorruption, _) => corruption::corrupt_any_file(injector, index)?,
        (Change::Rebuild, Some(node)) => rebuild::lose_node(injector, index, node)?,
        (Change::SmallDisk, _) => space::overflow(injector, index)?,
        (Change::FullNode, _) => space::fill_with_data(injector, index)?,
        (Change::Neighbor, _) => space::fill_with_file(injector, index)?,
    }
    Ok((change, index))
}

/// Completes a change, and waits for full redundancy.
pub(super) fn finish(injector: &mut Injector<'_>, change: Change, index: usize) -> Result<()> {
    use Change::{Corruption, FileCorruption, FullNode, Neighbor, SmallDisk};
    let is_counted =
        matches!(change, Corruption | FileCorruption | SmallDisk | FullNode | Neighbor);
    match change {
        Change::Drain => remove(injector, index)?,
        Change::Corruption | Change::FileCorruption => {
            corruption::await_healing(injector.cluster, index)?;
        }
        Change::Rebuild => rebuild::await_share(injector.cluster, index)?,
        Change::SmallDisk | Change::FullNode | Change::Neighbor => {
            space::finish(injector.cluster, index)?
        }
        Change::ScaleUp => scaling::finish_growth(injector.cluster, index)?,
        Change::ScaleDown => scaling::finish_shrink(injector.cluster, index)?,
        Change::Join | Change::Replacement => {}
    }
    injector.reset_autoscaler()?;
    // This also verifies that the cluster consists of exactly the expected nodes.
    injector.cluster.await_redundancy()?;
    injector.cluster.wait("the status to show no problem", |cluster| cluster.has_no_problem())?;
    if !is_counted {
        injector.count(change, true);
    }
    let nodes: Vec<_> = injector.cluster.machines.iter().map(|it| it.node.unwrap_or(0)).collect();
    injector.cluster.note(format!("{change:?} complete; the node IDs by machine are {nodes:?}"));
    Ok(())
}

/// Drains and removes a node as the manual describes.
pub(super) fn remove(injector: &mut Injector<'_>, index: usize) -> Result<()> {
    let node = injector.cluster.machines[index].node.ok_or("the machine has no node")?;
    let other = injector.cluster.members().into_iter().find(|it| *it != index).unwrap_or(index);
    injector.cluster.wait("a drain to be accepted", |cluster| drain(cluster, other, node))?;
    injector.cluster.wait("a drain to finish", |cluster| {
        let keyspaces = cluster.status(other)?.keyspaces;
        require(keyspaces.iter().all(|it| it.moves_left == 0), "tablets are moving")
    })?;
    injector.cluster.machines[index].is_leaving = true;
    injector.cluster.remove_node(other, RemoveNodeRequest { id: node, is_dead: false })?;
    injector.cluster.machines[index].destroy()
}

fn drain(cluster: &Cluster, machine: usize, node: u64) -> std::result::Result<(), String> {
    let request = ChangeNodeRequest { id: node, weight: Some(0), ..ChangeNodeRequest::default() };
    cluster.admin(machine, async |mut admin| admin.change_node(request).await.map(drop))
}
