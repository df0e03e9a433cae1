//! Sends the messages of the commit protocol to the leaders of other groups, in any keyspace.

use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::base::token::Token;
use crate::cluster::Keyspace;
use crate::raft::io::lineage::{self, Stage};
use crate::raft::io::message::{self, Message};
use crate::raft::io::{Io, is_suspect};
use crate::raft::state::commit::{Address, AttemptId, Body, CommitMessage, Peer};
use crate::request::AbortCause;

fn keyspace<'a>(io: &Io<'_, 'a>, id: KeyspaceId) -> Option<&'a Keyspace> {
    io.cx.cluster.keyspace(id).ok().filter(|it| it.settings().uses_consensus())
}

/// Returns the replicas of the first tablet that overlaps a group, which may be of another count.
fn replicas<'a>(io: &Io<'_, 'a>, address: Address) -> Option<&'a [NodeId]> {
    let keyspace = keyspace(io, address.keyspace)?;
    let (tablets, tablet) = keyspace.ranges().locate(address.range)?;
    let current = tablets.overlapping(tablet, keyspace.settings().tablets);
    Some(keyspace.tablet(TabletId(current.start)).members().read)
}

/// Returns how far a group has split, or `None` if this node does not know its keyspace.
pub(super) fn stage(io: &Io<'_, '_>, address: Address) -> Option<Stage> {
    Some(lineage::stage(keyspace(io, address.keyspace)?, address.range))
}

/// Returns the group that serves `token`, as far as this leader knows. The groups that it returns
/// at one moment do not overlap.
pub(super) fn locate(io: &Io<'_, '_>, id: KeyspaceId, token: Token) -> Address {
    let at = |range| Address { keyspace: id, range };
    let is_own = id == io.cx.id && io.tokens().contains(&token.0);
    // The first tick aborts the transaction if the keyspace has been dropped.
    let Some(keyspace) = keyspace(io, id).filter(|_| !is_own) else { return at(io.range) };
    let (ranges, range) =
        (keyspace.ranges(), lineage::range_of(keyspace, keyspace.tablet_of(token)));
    let parent = ranges.parent(range).filter(|&parent| {
        matches!(lineage::stage(keyspace, parent), Stage::Pending)
            && !io.shared.ended.contains(&at(parent))
            && (id, Some(parent)) != (io.cx.id, ranges.parent(io.range))
    });
    at(parent.unwrap_or(range))
}

/// Returns whether a group was dropped or has split, and thus has no intent and no decision. This
/// node may also be too far behind to know it.
pub(super) fn is_gone(io: &Io<'_, '_>, address: Address) -> bool {
    match stage(io, address) {
        None => address.keyspace.0 <= io.cx.cluster.created_keyspace_count(),
        Some(stage) => matches!(stage, Stage::Superseded),
    }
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
    let Address { keyspace, range } = to.address;
    if node == io.cx.node && keyspace == io.cx.id && io.cx.owns_range(range) {
        return io.shared.commit_messages.push_back((range, message));
    }
    let message = Message::Commit(Box::new(message));
    io.cx.send_to_range(node, (keyspace, range), |it| message::encode(it, range, &message));
}
