//! Stops a node that `treering node can-stop` allows to stop, and checks that no request needed it.

use super::Injector;
use crate::cluster::{Cluster, Progress, require};
use crate::connection::{Channel, channel};
use crate::keys::PlainKey;
use crate::schedule::Statement;
use crate::system::Result;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Status;
use treering_client::proto::admin_client::AdminClient;
use treering_client::proto::{ChangeNodeRequest, Level};

/// No command can know of a fault before the nodes have detected it.
pub(super) const DETECTION_TIME: Duration = Duration::from_secs(4);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// It only bounds a lasting outage. The trials check how fast the cluster recovers.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// A request through the node on one machine.
#[derive(Clone, Debug)]
enum Probe {
    Write(usize, PlainKey),
    /// A metadata change without an effect, on the node with this ID.
    Change(usize, u64),
}

impl Probe {
    fn machine(&self) -> usize {
        let (Probe::Write(machine, _) | Probe::Change(machine, _)) = self;
        *machine
    }

    async fn send(&self, channel: Channel) -> std::result::Result<(), Status> {
        match *self {
            Probe::Write(_, ref key) => key.put(channel, "value", Level::Quorum).await,
            Probe::Change(_, id) => {
                let request = ChangeNodeRequest { id, maintenance: Some(false), ..<_>::default() };
                AdminClient::new(channel).change_node(request).await.map(drop)
            }
        }
    }
}

/// Asks about each of `candidates` in turn, and stops the first that may stop. It is started again
/// afterwards. The faults in progress must not change meanwhile.
pub(super) fn check(injector: &mut Injector<'_>, candidates: &[usize]) -> Result<()> {
    let cluster = &mut *injector.cluster;
    let serving = cluster.supervise()?;
    let candidates: Vec<usize> =
        candidates.iter().copied().filter(|it| serving.contains(it)).collect();
    if candidates.is_empty() {
        return Ok(());
    }
    let contact = *injector.random.pick(&candidates);
    let (mut working, _) = attempt(cluster, probes(cluster, contact));
    let may_stop = |machine: &usize| {
        let id = cluster.machines[*machine].node.unwrap_or_default();
        cluster.command(contact, &format!("node can-stop {id}")).is_ok()
    };
    let Some(stopped) = candidates.iter().copied().find(may_stop) else {
        cluster.note(format!("can-stop refuses machines {candidates:?}"));
        return Ok(());
    };
    cluster.machines[stopped].kill()?;
    cluster.note(format!("can-stop on machine {contact} allows machine {stopped} to stop"));
    working.retain(|probe| probe.machine() != stopped);
    let has_fired = !working.is_empty();
    let progress = await_success(cluster, &mut working)?;
    cluster.machines[stopped].start()?;
    cluster.note(format!("machine {stopped} starts again"));
    if let Err(reason) = progress {
        // A request that also fails with the node may have succeeded only by chance.
        match await_success(cluster, &mut working)? {
            Ok(()) => injector.tally.violations.push(format!("FalseStatement: can-stop: {reason}")),
            Err(_) => injector.tally.undecided.push(format!("with and without a node: {reason}")),
        }
    }
    injector.count(Statement::CanStop, has_fired);
    Ok(())
}

/// Returns a write to each tablet and a metadata change, through each node that looks healthy.
fn probes(cluster: &Cluster, contact: usize) -> Vec<Probe> {
    let mut nodes = cluster.status(contact).unwrap_or_default().nodes;
    nodes.retain(|it| !it.is_down && !it.is_starting && it.trouble.is_empty());
    let mut probes = Vec::new();
    for machine in cluster.members() {
        let node = nodes.iter().find(|it| Some(it.id) == cluster.machines[machine].node);
        let Some(node) = node else { continue };
        probes.push(Probe::Change(machine, node.id));
        for engine in &cluster.engines {
            let prefix = format!("can-stop-{machine}");
            let keys = PlainKey::covering_count(engine.name(), &prefix, cluster.tablet_count);
            probes.extend(keys.into_iter().map(|key| Probe::Write(machine, key)));
        }
    }
    probes
}

/// Sends all probes at once. Returns those that succeed, and the others with their errors.
fn attempt(cluster: &Cluster, probes: Vec<Probe>) -> (Vec<Probe>, Vec<(Probe, String)>) {
    let channels: Vec<Channel> = (0..cluster.machines.len()).map(channel).collect();
    let attempts = probes.into_iter().map(|probe| {
        let channel = channels[probe.machine()].clone();
        async move { (tokio::time::timeout(ATTEMPT_TIMEOUT, probe.send(channel)).await, probe) }
    });
    let (mut working, mut failing) = (Vec::new(), Vec::new());
    for (result, probe) in cluster.runtime.block_on(JoinSet::from_iter(attempts).join_all()) {
        match result {
            Ok(Ok(())) => working.push(probe),
            Ok(Err(status)) => failing.push((probe, status.message().to_owned())),
            Err(_) => failing.push((probe, "no response".to_owned())),
        }
    }
    (working, failing)
}

/// Repeats each of `pending` until it succeeds, and leaves those that do not.
fn await_success(cluster: &mut Cluster, pending: &mut Vec<Probe>) -> Result<Progress> {
    cluster.wait_within(RECOVERY_TIMEOUT, "the requests that worked before the stop", |cluster| {
        pending.retain(|probe| !cluster.machines[probe.machine()].is_leaving);
        let (_, failing) = attempt(cluster, std::mem::take(pending));
        let reason = format!("{} fail, such as {:?}", failing.len(), failing.first());
        pending.extend(failing.into_iter().map(|(probe, _)| probe));
        require(pending.is_empty(), reason)
    })
}
