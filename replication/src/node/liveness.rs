//! Tracks the other nodes with heartbeats and gossip: whether they are up, their clocks, their load
//! and their versions.

use super::compat::InferredVersion;
use super::control::{
    Control, IS_IMPAIRED, IS_PROBE, IS_UNANSWERED, V3_FLAGS, flags_of, version_of,
};
use super::io::{GOSSIP_TOKEN_BASE, Io};
use crate::base::ids::NodeId;
use crate::cluster::{Cluster, Feature};
use crate::membership::{Gossip, GossipAction, GossipTimer, Heartbeat, LoadReport, Loads, Peers};
use crate::protocol::Identity;
use crate::version::Incarnation;
use bytes::Bytes;
use std::collections::BTreeMap;

#[derive(Debug)]
pub(super) struct Liveness {
    node: NodeId,
    seed: u64,
    pub(super) peers: Peers,
    pub(super) loads: Loads,
    pub(super) inferred: InferredVersion,
    /// `None` until the first incarnation starts.
    gossip: Option<Gossip>,
    gossip_timers: BTreeMap<u64, GossipTimer>,
    last_gossip_timer: u64,
}

impl Liveness {
    pub(super) fn new(node: NodeId, seed: u64) -> Liveness {
        Liveness {
            node,
            seed,
            peers: Peers::default(),
            loads: Loads::default(),
            inferred: InferredVersion::default(),
            gossip: None,
            gossip_timers: BTreeMap::new(),
            last_gossip_timer: 0,
        }
    }

    pub(super) fn start_gossip(&mut self, first_incarnation: Incarnation) {
        self.gossip = Some(Gossip::new(first_incarnation, self.seed));
    }

    /// Returns whether gossip does not consider `peer` alive, and this node's probes of it fail.
    pub(super) fn is_down(&self, peer: NodeId) -> bool {
        let is_up = self.gossip.as_ref().is_some_and(|gossip| gossip.is_up(peer));
        peer != self.node && !is_up && self.peers.has_failed_probes(peer)
    }

    /// Forgets the nodes that have left `cluster`, and expects those that have joined.
    pub(super) fn on_new_epoch(&mut self, io: &mut Io, cluster: &Cluster) {
        let is_member = |node| cluster.node(node).is_some();
        self.peers.retain(is_member);
        self.loads.retain(is_member);
        if let Some(gossip) = &mut self.gossip {
            gossip.set_members(cluster.nodes.len(), is_member);
        }
        for node in cluster.nodes().filter(|node| node.id != self.node) {
            self.peers.expect(node.id, io.now.steady_us);
        }
        self.update_versions(io, cluster);
    }

    /// Updates the failure detector, and probes the peers that are due, including `contacted`.
    pub(super) fn probe(
        &mut self,
        io: &mut Io,
        cluster: &Cluster,
        identity: &Identity,
        contacted: impl IntoIterator<Item = NodeId>,
    ) {
        let now = io.now;
        self.peers.tick(now.steady_us);
        self.peers.check_clock(now.steady_us, now.wall_ms());
        contacted.into_iter().for_each(|peer| self.peers.request_probe(peer));
        for peer in self.peers.start_probes(self.node, now.steady_us) {
            let is_unanswered = !self.peers.is_reachable(peer, now.steady_us);
            let flags = IS_PROBE | (u8::from(is_unanswered) * IS_UNANSWERED);
            self.send_heartbeat(io, cluster, identity, peer, flags);
        }
    }

    /// Spreads this node's load, if a report is due.
    pub(super) fn publish_load(&mut self, now_us: u64, cluster: &Cluster) {
        if let Some(gossip) = &mut self.gossip
            && !self.peers.has_peer_without_probes()
            && let Some(load) = self.loads.take_due(self.node, now_us, cluster.nodes.len())
        {
            gossip.publish_load(&load);
        }
    }

    fn send_heartbeat(
        &self,
        io: &mut Io,
        cluster: &Cluster,
        identity: &Identity,
        to: NodeId,
        flags: u8,
    ) {
        let heartbeat = Heartbeat {
            birth: identity.process(),
            wall_ms: io.now.wall_ms(),
            steady_us: io.now.steady_us,
            named: identity.last_dot(),
        };
        let load = self.loads.get(self.node).filter(|_| self.peers.supports(to, Feature::Probes));
        let echo = self.peers.echo(to).filter(|_| self.peers.supports(to, Feature::RoundTrips));
        let control = match (load, echo) {
            (_, Some(echo)) => Control::HeartbeatWithEcho(heartbeat, load, echo),
            (Some(load), None) => Control::HeartbeatWithLoad(heartbeat, load),
            (None, None) => Control::Heartbeat(heartbeat),
        };
        let mut message = control.encode(cluster.epoch());
        self.peers.put_trailer(&mut message);
        let impaired = u8::from(self.peers.is_locally_impaired()) * IS_IMPAIRED;
        message.push(V3_FLAGS | self.inferred.flags() | impaired | flags);
        io.outputs.send(to, message.into());
    }

    /// Records a heartbeat of the current process of `from`, and responds if it is a probe or
    /// `from` was unreachable. Returns whether that process is new, or the link to it works again.
    pub(super) fn on_heartbeat(
        &mut self,
        io: &mut Io,
        cluster: &Cluster,
        identity: &Identity,
        from: NodeId,
        (heartbeat, trailer): (Heartbeat, &[u8]),
    ) -> bool {
        let is_new_process = heartbeat.birth > self.peers.process(from);
        let was_reachable = self.peers.is_reachable(from, io.now.steady_us);
        let was_broken = self.peers.is_link_broken(from, io.now.steady_us);
        self.peers.record_heartbeat_with_trailer(from, io.now.steady_us, heartbeat, trailer);
        let flags = flags_of(trailer);
        self.inferred.record(from, flags);
        self.peers.record_version(from, version_of(flags), flags & IS_PROBE != 0);
        self.peers.record_unanswered(from, flags & IS_UNANSWERED != 0);
        self.peers.record_impairment(from, flags & IS_IMPAIRED != 0);
        // This node's probes may have reported a broken link. The response clears that report.
        if flags & IS_PROBE != 0 || !was_reachable {
            self.send_heartbeat(io, cluster, identity, from, 0);
        }
        if is_new_process || self.gossip.as_ref().is_some_and(|gossip| !gossip.is_up(from)) {
            let process = Incarnation { node: from, birth: heartbeat.birth };
            self.step_gossip(io, cluster, |gossip| gossip.introduce(process));
        }
        is_new_process || was_broken && !self.peers.is_link_broken(from, io.now.steady_us)
    }

    pub(super) fn on_gossip(&mut self, io: &mut Io, cluster: &Cluster, packet: &Bytes) {
        self.step_gossip(io, cluster, |gossip| gossip.receive(packet));
    }

    pub(super) fn on_gossip_timer(&mut self, io: &mut Io, cluster: &Cluster, token: u64) {
        if let Some(timer) = self.gossip_timers.remove(&token) {
            self.step_gossip(io, cluster, |gossip| gossip.wake(timer));
        }
    }

    fn step_gossip(
        &mut self,
        io: &mut Io,
        cluster: &Cluster,
        step: impl FnOnce(&mut Gossip) -> Vec<GossipAction>,
    ) {
        let Some(gossip) = &mut self.gossip else { return };
        for action in step(gossip) {
            match action {
                GossipAction::Send(to, packet) => {
                    Control::Gossip(packet).send(io, to, cluster.epoch());
                }
                GossipAction::Wake(after_us, timer) => {
                    self.last_gossip_timer += 1;
                    let token = GOSSIP_TOKEN_BASE + self.last_gossip_timer;
                    self.gossip_timers.insert(token, timer);
                    io.wake_after(after_us, token);
                }
                // A probe confirms the verdict, or finds that the node is reachable again.
                GossipAction::Up(node) | GossipAction::Down(node) => self.peers.request_probe(node),
            }
        }
        for report in gossip.take_loads() {
            self.record_load(cluster, report);
        }
    }

    pub(super) fn record_load(&mut self, cluster: &Cluster, report: LoadReport) {
        if report.node != self.node && cluster.node(report.node).is_some() {
            self.loads.record(report);
        }
    }

    /// Updates the versions that decide which features the peers support.
    pub(super) fn update_versions(&mut self, io: &mut Io, cluster: &Cluster) {
        self.inferred.update(io, self.node, cluster);
        self.peers.set_versions(cluster.version(), self.inferred.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_that_clears_a_reported_break_is_a_change_for_the_shards() {
        let (mut liveness, mut io) = (Liveness::new(NodeId(1), 0), Io::default());
        let (cluster, identity) = (Cluster::default(), Identity::default());
        let heartbeat = Heartbeat { birth: 1, wall_ms: 0, steady_us: 0, named: None };
        let changes = [0, IS_UNANSWERED, IS_UNANSWERED, IS_UNANSWERED, 0, 0].map(|flags| {
            liveness.on_heartbeat(&mut io, &cluster, &identity, NodeId(2), (heartbeat, &[flags]))
        });
        assert_eq!(changes, [true, false, false, false, true, false]);
    }
}
