//! Cluster-wide failure detection with the SWIM gossip protocol, using the `foca` crate as a pure
//! state machine.
//!
//! A gossip identity consists of a node id and an incarnation number, so a restarted node is not
//! affected by earlier reports that it was down. All randomness comes from a seed.

use crate::base::ids::NodeId;
use crate::version::Incarnation;
use bytes::Bytes;
use foca::{AccumulatingRuntime, Config, Foca, OwnedNotification, PostcardCodec, Timer};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;
use std::time::Duration;

/// How long an identity that was declared down is remembered. It can rejoin only after that.
const REMEMBER_DOWN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Identity {
    node: NodeId,
    incarnation: u64,
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Identity> {
        // Real incarnation numbers count seconds, so none are reserved for renewal. Use the next
        // number.
        Some(Identity { incarnation: self.incarnation + 1, ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Identity) -> bool {
        self.incarnation > other.incarnation
    }
}

/// An opaque timer, to be passed to [`Gossip::wake`] when it expires.
#[derive(Clone, Debug)]
pub struct GossipTimer(Timer<Identity>);

/// An output of the gossip protocol.
#[derive(Clone, Debug)]
pub enum GossipAction {
    /// Send a packet to a node.
    Send(NodeId, Bytes),
    /// Pass the timer to [`Gossip::wake`] after this many microseconds.
    Wake(u64, GossipTimer),
    /// The node is up.
    Up(NodeId),
    /// The node was declared down, because neither direct nor indirect probes reached it.
    Down(NodeId),
}

/// One node's instance of the gossip protocol.
pub struct Gossip {
    foca: Foca<Identity, PostcardCodec, SmallRng, foca::NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").field("identity", self.foca.identity()).finish_non_exhaustive()
    }
}

impl Gossip {
    /// Creates the gossip state for a newly started process.
    pub fn new(incarnation: Incarnation, seed: u64) -> Gossip {
        let identity = Identity { node: incarnation.node, incarnation: incarnation.birth };
        let mut config = Config::new_lan(NonZeroU32::new(8).unwrap_or(NonZeroU32::MIN));
        config.remove_down_after = Some(REMEMBER_DOWN);
        let foca = Foca::new(identity, config, SmallRng::seed_from_u64(seed), PostcardCodec);
        Gossip { foca, runtime: AccumulatingRuntime::new() }
    }

    /// Returns whether no other live node is known.
    pub fn is_alone(&self) -> bool {
        self.foca.num_members() == 0
    }

    /// Announces this node to `node` in order to join the gossip group.
    pub fn announce(&mut self, node: NodeId) -> Vec<GossipAction> {
        // Only the node id is used to address a packet. The call fails only for an oversized
        // packet, so its result is ignored.
        let to = Identity { node, incarnation: 0 };
        let _result = self.foca.announce(to, &mut self.runtime);
        self.take_actions()
    }

    /// Handles a packet from another node. Invalid packets are dropped, because no caller waits for
    /// the result.
    pub fn receive(&mut self, bytes: &[u8]) -> Vec<GossipAction> {
        let _result = self.foca.handle_data(bytes, &mut self.runtime);
        self.take_actions()
    }

    /// Handles an expired timer. A stale timer is ignored.
    pub fn wake(&mut self, timer: GossipTimer) -> Vec<GossipAction> {
        let _result = self.foca.handle_timer(timer.0, &mut self.runtime);
        self.take_actions()
    }

    fn take_actions(&mut self) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        while let Some((to, bytes)) = self.runtime.to_send() {
            actions.push(GossipAction::Send(to.node, bytes));
        }
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            let delay = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
            actions.push(GossipAction::Wake(delay, GossipTimer(timer)));
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(identity) => {
                    actions.push(GossipAction::Up(identity.node))
                }
                OwnedNotification::MemberDown(identity) => {
                    actions.push(GossipAction::Down(identity.node))
                }
                _ => {}
            }
        }
        actions
    }
}
