//! Cluster-wide failure detection with the SWIM gossip protocol, using the `foca` crate as a pure
//! state machine.
//!
//! A gossip identity consists of a node id and an incarnation number, so a restarted node is not
//! affected by earlier reports that it was down. All randomness comes from a seed.

use super::load::{LoadReport, LoadVersion};
use crate::base::ids::NodeId;
use crate::version::Incarnation;
use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Codec, Config, Foca, Header, Member, Message, OwnedNotification,
    PostcardCodec, Timer,
};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long an identity that was declared down is remembered. It can rejoin only after that.
const REMEMBER_DOWN: Duration = Duration::from_secs(60);
/// The interval between a node's probes, and the wait before it asks other nodes to probe.
const PROBE_PERIOD: Duration = Duration::from_millis(700);
const DIRECT_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a suspected node has to refute the suspicion. It is short and does not grow with the
/// cluster, because each node confirms a verdict with its own probes.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many renewals of its identity, a node defers the next request for one by a
/// [`PROBE_PERIOD`].
///
/// A peer that knows a higher incarnation number answers each renewal with another request. Without
/// a limit, both would exchange packets at full speed until the numbers meet.
const RENEWAL_BURST_MAX: u8 = 16;

/// Returns the protocol settings. Only the number of times that an update is relayed depends on
/// `node_count`, logarithmically.
fn config(node_count: usize) -> Config {
    let node_count = u32::try_from(node_count).unwrap_or(u32::MAX).max(8);
    let lan = Config::new_lan(NonZeroU32::new(node_count).unwrap_or(NonZeroU32::MIN));
    Config {
        // With the usual count, 1 verdict in 50 would miss a node of a large cluster, which would
        // then need minutes to notice the failure itself.
        max_transmissions: lan.max_transmissions.saturating_add(lan.max_transmissions.get()),
        probe_period: PROBE_PERIOD,
        probe_rtt: DIRECT_PROBE_TIMEOUT,
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: Some(REMEMBER_DOWN),
        ..lan
    }
}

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

/// The load reports that have arrived in gossip packets.
#[derive(Default)]
struct ReceivedLoads {
    newest: BTreeMap<NodeId, LoadVersion>,
    unread: Vec<LoadReport>,
}

/// Decides which load reports are relayed. `foca` owns one clone and [`Gossip`] another.
#[derive(Clone, Default)]
struct LoadRelay(Arc<Mutex<ReceivedLoads>>);

impl LoadRelay {
    fn lock(&self) -> MutexGuard<'_, ReceivedLoads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The node that a report describes. Its newer report replaces the older one in the queue.
struct Subject(NodeId);

impl foca::Invalidates for Subject {
    fn invalidates(&self, other: &Subject) -> bool {
        self.0 == other.0
    }
}

impl foca::BroadcastHandler<Identity> for LoadRelay {
    type Key = Subject;
    type Error = postcard::Error;

    fn receive_item(
        &mut self,
        data: &[u8],
        _: Option<&Identity>,
    ) -> postcard::Result<Option<Subject>> {
        let report: LoadReport = postcard::from_bytes(data)?;
        let mut received = self.lock();
        if received.newest.get(&report.node) >= Some(&report.version) {
            return Ok(None);
        }
        received.newest.insert(report.node, report.version);
        received.unread.push(report);
        Ok(Some(Subject(report.node)))
    }
}

/// An opaque timer, to be passed to [`Gossip::wake`] when it expires.
#[derive(Clone, Debug)]
pub struct GossipTimer(TimerKind);

#[derive(Clone, Debug)]
enum TimerKind {
    Protocol(Timer<Identity>),
    /// Ends the pause between two bursts of renewals.
    Renewal,
}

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
    foca: Foca<Identity, PostcardCodec, SmallRng, LoadRelay>,
    runtime: AccumulatingRuntime<Identity>,
    loads: LoadRelay,
    up: BTreeSet<NodeId>,
    node_count: usize,
    /// The announcements that this process has sent in order to learn the members.
    announcement_count: usize,
    /// The renewals of the identity since the last pause.
    renewal_count: u8,
    /// The packet that requests a renewal, during a pause.
    deferred_request: Option<Bytes>,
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
        let (random, loads) = (SmallRng::seed_from_u64(seed), LoadRelay::default());
        let foca =
            Foca::with_custom_broadcast(identity, config(1), random, PostcardCodec, loads.clone());
        let (runtime, up) = (AccumulatingRuntime::new(), BTreeSet::new());
        Gossip {
            foca,
            runtime,
            loads,
            up,
            node_count: 1,
            announcement_count: 0,
            renewal_count: 0,
            deferred_request: None,
        }
    }

    /// Adapts the protocol to a cluster of `node_count` nodes, and forgets the loads of others.
    pub(crate) fn set_members(&mut self, node_count: usize, is_member: impl Fn(NodeId) -> bool) {
        self.node_count = node_count;
        self.foca.set_config(config(node_count)).expect("the probe timing never changes");
        self.loads.lock().newest.retain(|node, _| is_member(*node));
    }

    /// Returns whether `node` is a known member that has not been declared down.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    /// Adds a process that has sent a heartbeat. If it was declared down, prompts it to rejoin.
    pub(crate) fn introduce(&mut self, process: Incarnation) -> Vec<GossipAction> {
        let member = Member::alive(Identity { node: process.node, incarnation: process.birth });
        // The update is relayed for nodes that cannot reach the process. Only encoding it can fail.
        let _result = self.foca.apply_many([member].into_iter(), true, &mut self.runtime);
        let mut actions = self.take_actions();
        // The responses to the first announcements list the members that this node cannot reach.
        // Each holds a sample of about 130.
        let needs_members = self.announcement_count <= self.node_count / 16;
        if needs_members || !self.is_up(process.node) {
            self.announcement_count += usize::from(needs_members);
            actions.extend(self.announce(process.node));
        }
        actions
    }

    /// Spreads this node's load to all nodes.
    pub(crate) fn publish_load(&mut self, report: &LoadReport) {
        let bytes = postcard::to_allocvec(report).expect("encoding into memory cannot fail");
        self.foca.add_broadcast(&bytes).expect("a load report is valid and fits into a packet");
    }

    /// Returns the load reports that have arrived since the last call.
    pub(crate) fn take_loads(&mut self) -> Vec<LoadReport> {
        std::mem::take(&mut self.loads.lock().unread)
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
        if self.renewal_count >= RENEWAL_BURST_MAX && self.requests_renewal(bytes) {
            let is_paused = self.deferred_request.replace(Bytes::copy_from_slice(bytes)).is_some();
            let (pause_us, timer) =
                (PROBE_PERIOD.as_micros() as u64, GossipTimer(TimerKind::Renewal));
            return if is_paused { Vec::new() } else { vec![GossipAction::Wake(pause_us, timer)] };
        }
        let _result = self.foca.handle_data(bytes, &mut self.runtime);
        self.take_actions()
    }

    /// Handles an expired timer. A stale timer is ignored.
    pub fn wake(&mut self, timer: GossipTimer) -> Vec<GossipAction> {
        let TimerKind::Protocol(timer) = timer.0 else {
            self.renewal_count = 0;
            return self.deferred_request.take().map_or(Vec::new(), |packet| self.receive(&packet));
        };
        let _result = self.foca.handle_timer(timer, &mut self.runtime);
        self.take_actions()
    }

    /// Returns whether `packet` reports that the current identity was declared down.
    fn requests_renewal(&self, packet: &[u8]) -> bool {
        let header: Result<Header<Identity>, _> = PostcardCodec.decode_header(packet);
        header.is_ok_and(|it| it.message == Message::TurnUndead && it.dst == *self.foca.identity())
    }

    fn take_actions(&mut self) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        while let Some((to, bytes)) = self.runtime.to_send() {
            actions.push(GossipAction::Send(to.node, bytes));
        }
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            let delay = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
            actions.push(GossipAction::Wake(delay, GossipTimer(TimerKind::Protocol(timer))));
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(identity) => {
                    self.up.insert(identity.node);
                    actions.push(GossipAction::Up(identity.node))
                }
                OwnedNotification::MemberDown(identity) => {
                    self.up.remove(&identity.node);
                    actions.push(GossipAction::Down(identity.node))
                }
                OwnedNotification::Rejoin(_) => {
                    self.renewal_count = self.renewal_count.saturating_add(1);
                }
                _ => {}
            }
        }
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers packets until none is left, and returns the timers that end node 0's pauses.
    fn settle(nodes: &mut [Gossip; 2], actions: Vec<GossipAction>) -> Vec<GossipTimer> {
        let mut pending = Vec::from_iter(actions.into_iter().map(|action| (0, action)));
        let (mut timers, mut packet_count) = (Vec::new(), 0);
        while let Some((from, action)) = pending.pop() {
            match action {
                GossipAction::Send(NodeId(to), packet) => {
                    packet_count += 1;
                    assert!(packet_count < 100, "the nodes exchange packets without a pause");
                    let actions = nodes[to as usize].receive(&packet);
                    pending.extend(actions.into_iter().map(|action| (to, action)));
                }
                GossipAction::Wake(_, timer @ GossipTimer(TimerKind::Renewal)) if from == 0 => {
                    timers.push(timer)
                }
                _ => {}
            }
        }
        timers
    }

    #[test]
    fn node_behind_its_earlier_incarnation_catches_up_in_bursts() {
        let process = |node, birth| Incarnation { node: NodeId(node), birth };
        let mut nodes = [0, 1].map(|node| Gossip::new(process(node, 1), node));
        nodes[1].introduce(process(0, 1000));
        let mut actions = nodes[0].introduce(process(1, 1));
        for expected in (1..1000).step_by(RENEWAL_BURST_MAX.into()).skip(1) {
            let [timer] = settle(&mut nodes, actions).try_into().unwrap();
            assert_eq!(nodes[0].foca.identity().incarnation, expected);
            actions = nodes[0].wake(timer);
        }
        assert!(settle(&mut nodes, actions).is_empty());
        assert_eq!(nodes[0].foca.identity().incarnation, 1000);
    }
}
