//! Control messages, which nodes exchange independently of any keyspace: heartbeats, gossip and the
//! cluster state.

use super::features::SLOPPY_KEY;
use super::{FEATURES_TOKEN, GOSSIP_TOKEN_BASE, HEARTBEAT_TOKEN, Node};
use crate::base::ids::{Epoch, KeyspaceId, NodeId};
use crate::cluster::Cluster;
use crate::engine::{Action, Now, put_envelope};
use crate::membership::{GossipAction, HEARTBEAT_US, Heartbeat};
use crate::store::{Change, ColumnFamily, StoreRequest};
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
}

impl Node {
    pub(super) fn send_control(&self, to: NodeId, control: &Control, actions: &mut Vec<Action>) {
        let mut bytes = Vec::new();
        put_envelope(&mut bytes, self.cluster.epoch(), KeyspaceId(0));
        let mut message =
            postcard::to_extend(control, bytes).expect("encoding into memory cannot fail");
        if matches!(control, Control::Heartbeat(_)) {
            self.peers.put_trailer(&mut message);
            message.push(self.features.trailer());
        }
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
                self.peers.record_heartbeat_with_trailer(from, now.steady_us, heartbeat, trailer);
                self.features.record(from, trailer);
                // `named` is the last dot (write id) that the sender has assigned.
                if let Some(dot) = heartbeat.named.filter(|dot| dot.incarnation.node == from) {
                    self.counter_history.record(now.steady_us, dot);
                }
                if epoch < self.cluster.epoch() {
                    self.send_cluster_state(now, from, epoch, actions);
                }
            }
            Control::Gossip(packet) => {
                if let Some(gossip) = &mut self.gossip {
                    let gossip_actions = gossip.receive(&packet);
                    self.apply_gossip_actions(now, gossip_actions, actions);
                }
            }
            Control::Behind => self.send_cluster_state(now, from, epoch, actions),
            Control::Cluster(bytes) => {
                if let Ok(cluster) = Cluster::decode(&bytes) {
                    self.adopt(now, cluster, actions);
                }
            }
        }
    }

    /// Sends the cluster state to a peer that is at the outdated `epoch`, if a copy is due.
    pub(super) fn send_cluster_state(
        &mut self,
        now: Now,
        to: NodeId,
        epoch: Epoch,
        actions: &mut Vec<Action>,
    ) {
        if self.lagging_peers.should_send(now.steady_us, to, epoch, self.cluster.tablet_count()) {
            let cluster = Bytes::from(self.cluster.encode());
            self.send_control(to, &Control::Cluster(cluster), actions);
        }
    }

    /// Runs the periodic work: sends heartbeats, updates the failure detector, reports the adopted
    /// epoch, and joins the gossip group if necessary.
    pub(super) fn on_heartbeat_timer(&mut self, now: Now, actions: &mut Vec<Action>) {
        self.set_timer(now.steady_us + HEARTBEAT_US, HEARTBEAT_TOKEN);
        self.peers.tick(now.steady_us);
        self.peers.check_clock(now.steady_us, now.wall_ms());
        let others = self.cluster.nodes().map(|node| node.id).filter(|id| *id != self.id);
        let others: Vec<NodeId> = others.collect();
        self.counter_history.tick(now.steady_us);
        // A dot with counter 0 still covers all earlier incarnations.
        let last_dot = self.identity.last_dot();
        if let Some(dot) = last_dot {
            self.counter_history.record(now.steady_us, dot);
        }
        for node in &others {
            let (incarnation_number, monotonic_us, wall_ms) =
                (self.identity.process(), now.steady_us, now.wall_ms());
            let heartbeat = Heartbeat {
                birth: incarnation_number,
                wall_ms,
                steady_us: monotonic_us,
                named: last_dot,
            };
            self.send_control(*node, &Control::Heartbeat(heartbeat), actions);
        }
        self.report_epoch(actions);
        self.update_features(actions);
        if let Some(gossip) = &mut self.gossip
            && gossip.is_alone()
        {
            let gossip_actions = others.iter().flat_map(|node| gossip.announce(*node)).collect();
            self.apply_gossip_actions(now, gossip_actions, actions);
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
        self.sloppy.is_allowed = self.features.is_enabled;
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
                GossipAction::Up(node) => {
                    self.down.remove(&node);
                }
                GossipAction::Down(node) => {
                    self.down.insert(node);
                }
            }
        }
    }
}
