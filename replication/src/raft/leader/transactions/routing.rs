//! Sends the messages of the commit protocol to the leaders of other groups, in any keyspace.

use crate::base::ids::NodeId;
use crate::raft::commit::{Address, AttemptId, Body, CommitMessage, Peer};
use crate::raft::io::{Io, is_suspect};
use crate::raft::message::{self, Message};
use crate::request::AbortCause;

fn replicas<'a>(io: &Io<'_, 'a>, address: Address) -> Option<&'a [NodeId]> {
    let keyspace = io.cx.cluster.keyspace(address.keyspace).ok()?;
    let exists = keyspace.settings().uses_consensus() && keyspace.has_tablet(address.tablet);
    exists.then(|| keyspace.tablet(address.tablet).members().read)
}

/// Returns whether a group no longer exists. This node may also be too far behind to know it.
pub(super) fn is_dropped(io: &Io<'_, '_>, address: Address) -> bool {
    address.keyspace.0 <= io.cx.cluster.created_keyspace_count() && replicas(io, address).is_none()
}

/// Returns why it is pointless to wait for a group, if it is.
pub(super) fn obstacle(io: &Io<'_, '_>, address: Address) -> Option<AbortCause> {
    let Some(replicas) = replicas(io, address) else { return Some(AbortCause::KeyspaceDropped) };
    let reachable_count = replicas.iter().filter(|node| io.cx.is_reachable(**node)).count();
    (2 * reachable_count <= replicas.len()).then_some(AbortCause::Unavailable)
}

/// Sends a message for the first time, to the last known or the preferred leader.
pub(super) fn send(io: &mut Io<'_, '_>, to: Peer, attempt: AttemptId, body: Body) {
    send_in_turn(io, (to, 0), attempt, body);
}

/// Like [`send`]. Each further `turn` of a message tries another replica, which passes it on.
pub(super) fn send_in_turn(
    io: &mut Io<'_, '_>,
    (to, turn): (Peer, u32),
    attempt: AttemptId,
    body: Body,
) {
    let Some(replicas) = replicas(io, to.address) else { return };
    let live = replicas.iter().copied().filter(|node| !is_suspect(io.cx, *node));
    let is_impaired = |node: &NodeId| io.cx.is_impaired(*node);
    let ordered = live.clone().filter(|it| !is_impaired(it)).chain(live.filter(is_impaired));
    let known = to.node.filter(|node| turn == 0 && !is_suspect(io.cx, *node));
    let Some(node) = known.or_else(|| ordered.cycle().nth(turn as usize % replicas.len().max(1)))
    else {
        return;
    };
    let from = Peer { address: io.address(), node: Some(io.cx.node) };
    let message = CommitMessage { from, attempt, is_relayed: false, body };
    let Address { keyspace, tablet } = to.address;
    if node == io.cx.node && keyspace == io.cx.id && io.cx.owns(tablet) {
        return io.shared.commit_messages.push_back((tablet, message));
    }
    let message = Message::Commit(Box::new(message));
    io.cx.send_to_tablet(node, (keyspace, tablet), |it| message::encode(it, tablet, &message));
}
