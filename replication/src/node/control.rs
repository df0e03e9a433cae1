//! Control messages, which nodes exchange independently of any keyspace: heartbeats, gossip and the
//! cluster state.

use super::features::{
    ANSWERS_PROBES, IS_PROBE, IS_UNANSWERED, SERVES_DIGESTS, SLOPPY_KEY, flags_of,
};
use super::state_transfer::Deltas;
use super::{FEATURES_TOKEN, GOSSIP_TOKEN_BASE, HEARTBEAT_TOKEN, Node};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::engine::{Action, Now, put_envelope};
use crate::membership::{Gossip, GossipAction, HEARTBEAT_US, Heartbeat, LoadReport};
use crate::store::{Change, ColumnFamily, StoreRequest};
use crate::version::Incarnation;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Control {
    /// Shows that the sender is alive, and carries its clocks.
    Heartbeat(Heartbeat),
    /// A packet of the SWIM gossip protocol.
    Gossip(Bytes),
    /// Requests the cluster state, because the sender's epoch is older than the recipient's.
    Behind,
    /// The encoded cluster state.
    Cluster(Bytes),
    // Version 0.1.0 cannot decode the following variants, so it is never sent them.
    /// A heartbeat with the sender's load.
    HeartbeatWithLoad(Heartbeat, LoadReport),
    /// The recent changes of the cluster state.
    Deltas(Deltas),
    /// Requests the whole cluster state, because the deltas did not apply.
    NeedsState,
}

impl Node {
    fn encode_control(&self, control: &Control) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_envelope(&mut bytes, self.cluster.epoch(), KeyspaceId(0));
        postcard::to_extend(control, bytes).expect("encoding into memory cannot fail")
    }

    pub(super) fn send_control(&self, to: NodeId, control: &Control, actions: &mut Vec<Action>) {
        actions.push(Action::Send { to, message: Bytes::from(self.encode_control(control)) });
    }

    fn send_heartbeat(&self, now: Now, to: NodeId, flags: u8, actions: &mut Vec<Action>) {
        let heartbeat = Heartbeat {
            birth: self.host.identity.process(),
            wall_ms: now.wall_ms(),
            steady_us: now.steady_us,
            named: self.host.identity.last_dot(),
        };
        let load = self.loads.get(self.id).filter(|_| self.peers.answers_probes(to));
        let mut message = self.encode_control(&match load {
            Some(load) => Control::HeartbeatWithLoad(heartbeat, load),
            None => Control::Heartbeat(heartbeat),
        });
        self.peers.put_trailer(&mut message);
        message.push(self.features.trailer() | flags);
        actions.push(Action::Send { to, message: Bytes::from(message) });
    }

    pub(super) fn receive_control(
        &mut self,
        now: Now,
        from: NodeId,
        epoch: Epoch,
        body: &[u8],
        actions: &mut Vec<Action>,
    ) {
        let Ok((control, trailer)) = postcard::take_from_bytes::<Control>(body) else { return };
        match control {
            Control::Heartbeat(heartbeat) => {
                self.receive_heartbeat(now, (from, epoch), heartbeat, trailer, actions);
            }
            Control::HeartbeatWithLoad(heartbeat, load) => {
                self.record_load(load);
                self.receive_heartbeat(now, (from, epoch), heartbeat, trailer, actions);
            }
            Control::Gossip(packet) => {
                if let Some(gossip) = &mut self.gossip {
                    let gossip_actions = gossip.receive(&packet);
                    self.apply_gossip_actions(now, gossip_actions, actions);
                }
            }
            Control::Behind => self.update_lagging_peer(now, from, epoch, actions),
            Control::Cluster(bytes) => {
                if let Ok(cluster) = Cluster::decode(&bytes) {
                    self.adopt(now, cluster, actions);
                }
            }
            Control::Deltas(deltas) => self.receive_deltas(now, (from, epoch), deltas, actions),
            Control::NeedsState => {
                let cluster = Bytes::from(self.cluster.encode());
                self.send_control(from, &Control::Cluster(cluster), actions);
            }
        }
    }

    fn receive_heartbeat(
        &mut self,
        now: Now,
        (from, epoch): (NodeId, Epoch),
        heartbeat: Heartbeat,
        trailer: &[u8],
        actions: &mut Vec<Action>,
    ) {
        let known_process = self.peers.process(from);
        // The sender repeats its probe until this node can answer it.
        if heartbeat.birth < known_process || !self.has_started() {
            return;
        }
        if heartbeat.birth > known_process || !self.peers.is_reachable(from, now.steady_us) {
            self.request_view();
        }
        self.peers.record_heartbeat_with_trailer(from, now.steady_us, heartbeat, trailer);
        let flags = flags_of(trailer);
        self.features.record(from, flags);
        if flags & ANSWERS_PROBES != 0 {
            self.peers.record_probe_support(from, flags & IS_PROBE != 0);
        }
        self.peers.record_digest_support(from, flags & SERVES_DIGESTS != 0);
        self.peers.record_unanswered(from, flags & IS_UNANSWERED != 0);
        if flags & IS_PROBE != 0 {
            self.send_heartbeat(now, from, 0, actions);
        }
        // `named` is the last dot (write id) that the sender has assigned.
        if let Some(dot) = heartbeat.named.filter(|dot| dot.incarnation.node == from) {
            self.host.counter_history.record(now.steady_us, dot);
        }
        if let Some(gossip) = &mut self.gossip
            && (heartbeat.birth > known_process || !gossip.is_up(from))
        {
            let process = Incarnation { node: from, birth: heartbeat.birth };
            let gossip_actions = gossip.introduce(process);
            self.apply_gossip_actions(now, gossip_actions, actions);
        }
        self.update_lagging_peer(now, from, epoch, actions);
    }

    fn record_load(&mut self, report: LoadReport) {
        if report.node != self.id && self.cluster.node(report.node).is_some() {
            self.loads.record(report);
        }
    }

    /// Runs the periodic work: updates the failure detector, sends probes, reports the adopted
    /// epoch, and publishes this node's load.
    pub(super) fn on_heartbeat_timer(&mut self, now: Now, actions: &mut Vec<Action>) {
        self.set_timer(now.steady_us + HEARTBEAT_US, HEARTBEAT_TOKEN);
        self.peers.tick(now.steady_us);
        self.peers.check_clock(now.steady_us, now.wall_ms());
        self.host.counter_history.tick(now.steady_us);
        // A dot with counter 0 still covers all earlier incarnations.
        if let Some(dot) = self.host.identity.last_dot() {
            self.host.counter_history.record(now.steady_us, dot);
        }
        self.request_view();
        self.request_probes();
        for node in self.peers.start_probes(self.id, now.steady_us) {
            let is_unanswered = !self.peers.is_reachable(node, now.steady_us);
            let flags = IS_PROBE | (u8::from(is_unanswered) * IS_UNANSWERED);
            self.send_heartbeat(now, node, flags, actions);
        }
        self.report_epoch(actions);
        self.update_features(actions);
        if let Some(gossip) = &mut self.gossip
            && !self.peers.has_old_peer()
            && let Some(load) =
                self.loads.take_due(self.id, now.steady_us, self.cluster.nodes.len())
        {
            gossip.publish_load(&load);
        }
    }

    pub(super) fn update_features(&mut self, actions: &mut Vec<Action>) {
        if self.features.update(self.id, &self.cluster) {
            // If this write fails, the node learns the decision from its peers again.
            let change = match self.features.is_enabled {
                true => Change::Put(ColumnFamily::System, SLOPPY_KEY.into(), Bytes::new()),
                false => Change::Delete(ColumnFamily::System, SLOPPY_KEY.into()),
            };
            let request = StoreRequest::Write { changes: vec![change], is_synced: true };
            self.request_store(FEATURES_TOKEN, request, actions);
        }
    }

    pub(super) fn apply_gossip_actions(
        &mut self,
        now: Now,
        gossip_actions: Vec<GossipAction>,
        actions: &mut Vec<Action>,
    ) {
        for action in gossip_actions {
            match action {
                GossipAction::Send(to, packet) => {
                    self.send_control(to, &Control::Gossip(packet), actions);
                }
                GossipAction::Wake(after_us, timer) => {
                    self.last_gossip_timer += 1;
                    let token = GOSSIP_TOKEN_BASE + self.last_gossip_timer;
                    self.gossip_timers.insert(token, timer);
                    self.set_timer(now.steady_us.saturating_add(after_us), token);
                }
                // A probe confirms the verdict, or finds that the node is reachable again.
                GossipAction::Up(node) | GossipAction::Down(node) => self.peers.request_probe(node),
            }
        }
        for report in self.gossip.as_mut().map(Gossip::take_loads).unwrap_or_default() {
            self.record_load(report);
        }
    }
}
