//! Loses a node for good, and checks that the others rebuild its replicas without any command.

use super::Injector;
use crate::cluster::{Cluster, REPLICATION_FACTOR, require};
use crate::machine::Admission;
use crate::system::Result;
use std::time::Duration;
use treering_client::proto::{NodeStatus, RemoveNodeRequest};

/// A rebuild may start this much later than its countdown has shown.
const LATENESS_MAX: Duration = Duration::from_secs(5);

/// The earliest start of a rebuild that the status has shown under the current leader.
#[derive(Default)]
struct Countdown {
    leader: u64,
    due: Option<Duration>,
    lateness: Duration,
}

impl Countdown {
    fn observe(&mut self, now: Duration, leader: u64, node: &NodeStatus) {
        // A new leader may start the delay again.
        if std::mem::replace(&mut self.leader, leader) != leader {
            self.due = None;
        }
        let Some(rebuild) = node.rebuild.as_ref().filter(|it| !it.has_started) else { return };
        let shown = rebuild.starts_in_s.map(|seconds| now + Duration::from_secs(seconds));
        self.due = self.due.into_iter().chain(shown).min();
        self.lateness = self.lateness.max(now.saturating_sub(self.due.unwrap_or(now)));
    }
}

/// Returns a machine whose replicas the placement rules allow to move: it is not the last of its
/// datacenter, and enough nodes remain. Adds a node if there is none.
pub(super) fn choose_victim(injector: &mut Injector<'_>) -> Result<usize> {
    loop {
        let (members, _) = injector.draw_members();
        let cluster = &mut *injector.cluster;
        let victim = members.iter().copied().find(|it| has_neighbor(cluster, *it));
        if let Some(victim) = victim.filter(|_| members.len() > REPLICATION_FACTOR) {
            return Ok(victim);
        }
        let spare = cluster.spare_machine().ok_or("no machine is left for a new node")?;
        cluster.note(format!("machine {spare} joins, to make a rebuild possible"));
        cluster.machines[spare].install(Admission::Join)?;
        cluster.await_serving()?;
        cluster.await_redundancy()?;
    }
}

/// Returns true if the datacenter of `machine` has another node.
pub(super) fn has_neighbor(cluster: &Cluster, machine: usize) -> bool {
    let datacenter = |index: usize| cluster.machines[index].datacenter;
    cluster.members().into_iter().any(|it| it != machine && datacenter(it) == datacenter(machine))
}

/// Kills a node and waits for the rebuild. The node then returns, or is removed.
pub(super) fn lose_node(injector: &mut Injector<'_>, victim: usize, node: u64) -> Result<()> {
    let cluster = &mut *injector.cluster;
    let replacement = cluster.spare_machine().filter(|_| cluster.program.scales);
    cluster.machines[victim].kill()?;
    let (killed_at, other) = (cluster.now(), cluster.contact());
    let mut countdown = Countdown::default();
    cluster.wait("the replicas of a dead node to be rebuilt", |cluster| {
        let asked_at = cluster.now();
        let status = cluster.status(other)?;
        let dead = status.nodes.iter().find(|it| it.id == node).ok_or("the node is not listed")?;
        countdown.observe(asked_at, status.leader, dead);
        let mut tablets = status.keyspaces.iter().flat_map(|it| &it.tablets);
        let is_rebuilt =
            tablets.all(|it| it.members.len() == REPLICATION_FACTOR && !it.members.contains(&node));
        require(is_rebuilt, format!("its rebuild is {:?}", dead.rebuild))?;
        require(!dead.is_voter, "it is still a metadata voter")
    })?;
    if countdown.lateness > LATENESS_MAX {
        let text = format!("FalseStatement: the rebuild started {:?} late", countdown.lateness);
        injector.tally.violations.push(text);
    }
    let elapsed_s = (cluster.now() - killed_at).as_secs_f64();
    injector
        .tally
        .measurements
        .push(format!("recovery from Rebuild: all replicas after {elapsed_s:.1} s"));
    if let Some(machine) = replacement {
        cluster.wait("the autoscaler to replace a dead node", |cluster| {
            require(cluster.machines[machine].node.is_some(), "no node has joined")
        })?;
    }
    // Only live replicas can serve a scan at ALL.
    cluster.keyspaces().into_iter().try_for_each(|it| cluster.read_keyspace(it).map(drop))?;
    if injector.random.one_in(2) {
        cluster.note(format!("machine {victim} is rebuilt, and returns"));
        return cluster.machines[victim].start();
    }
    cluster.note(format!("machine {victim} is rebuilt, and is removed"));
    cluster.machines[victim].destroy()?;
    cluster.remove_node(other, RemoveNodeRequest { id: node, is_dead: true })
}

/// Waits until a node that has returned has replicas again.
pub(super) fn await_share(cluster: &mut Cluster, machine: usize) -> Result<()> {
    let Some(node) = cluster.machines[machine].node else { return Ok(()) };
    cluster.wait("a rebuilt node to take its share back", |cluster| {
        let keyspaces = cluster.status(cluster.contact())?.keyspaces;
        let lacking =
            keyspaces.iter().find(|it| it.tablets.iter().all(|it| !it.members.contains(&node)));
        lacking.map_or(Ok(()), |it| Err(format!("node {node} has no replica of {}", it.name)))
    })
}
