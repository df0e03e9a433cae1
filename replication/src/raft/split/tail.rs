//! Brings a replica to the end of a group that has split.
//!
//! An ended group has no leader, so a replica that is behind pulls the *tail* of the log from any
//! node that has it. Those entries are committed.

use crate::base::ids::NodeId;
use crate::cluster::Tablet;
use crate::raft::consensus::config::Member;
use crate::raft::consensus::{Consensus, Position};
use crate::raft::io::lineage::{Stage, tablets_of};
use crate::raft::io::message::{Message, Tail};
use crate::raft::io::{Io, is_suspect};
use crate::raft::state::layout::{ReplicaState, decode_entries};
use std::collections::BTreeSet;

const RESEND_US: u64 = 200_000;
/// If one source lacks the tail, the others get this long to send a page.
const STALL_US_MAX: u64 = 10_000_000;
/// A replica with a full disk pulls more entries only if the children may need it for a majority.
const FULL_DISK_COUNT_MAX: u64 = 64;

#[derive(Debug)]
pub(crate) struct TailFetch {
    /// The last entry of the group, once another node has reported it.
    pub(crate) end: Option<Position>,
    /// The nodes that have ended without the next entry.
    lacking: BTreeSet<NodeId>,
    /// The node that has sent the last page. Without one, the sources are asked in turn.
    source: Option<NodeId>,
    turn: usize,
    next_us: u64,
    progress_us: u64,
}

/// Returns the other nodes that may have the tail.
fn sources(io: &Io<'_, '_>, state: &ReplicaState) -> BTreeSet<NodeId> {
    let voters = state.config.all_voters().map(Member::node);
    voters.chain(io.placement().members().all()).filter(|node| *node != io.cx.node).collect()
}

/// Returns the tablets within the group's range in which `node` votes.
fn voting_in<'a>(io: &Io<'_, 'a>, node: NodeId) -> impl Iterator<Item = &'a Tablet> + use<'a> {
    let keyspace = io.cx.keyspace();
    let tablets = tablets_of(keyspace, io.range).map(|tablet| keyspace.tablet(tablet));
    tablets.filter(move |tablet| tablet.sources().contains(&node))
}

impl TailFetch {
    pub(crate) fn new(now_us: u64) -> TailFetch {
        TailFetch {
            end: None,
            lacking: BTreeSet::new(),
            source: None,
            turn: 0,
            next_us: now_us + RESEND_US,
            progress_us: now_us,
        }
    }

    /// Handles a page, or the mere report of the end.
    pub(crate) fn on_tail(
        &mut self,
        io: &mut Io<'_, '_>,
        (consensus, state): (&mut Consensus, &ReplicaState),
        from: NodeId,
        Tail { term, end, entries }: Tail,
    ) {
        if entries.is_none() {
            self.lacking.insert(from);
        }
        let Some(end) = end else { return };
        let mut has_progress = self.end.replace(end).is_none();
        consensus.raise_term(term);
        if !state.lacks_data {
            consensus.learn_commit(end);
            let entries = entries.and_then(|entries| decode_entries(&entries));
            if consensus.append_committed(entries.unwrap_or_default()) {
                io.shared.counters.tails += 1;
                self.lacking.clear();
                has_progress = true;
            }
        }
        if has_progress {
            (self.source, self.next_us, self.progress_us) = (Some(from), 0, io.now_us());
        }
    }

    /// Requests the next page if that is due. The last one must be applied.
    #[cold]
    pub(crate) fn advance(&mut self, io: &mut Io<'_, '_>, committed: u64, state: &ReplicaState) {
        if io.now_us() < self.next_us {
            return;
        }
        (self.next_us, self.turn) = (io.now_us() + RESEND_US, self.turn + 1);
        let sources = sources(io, state);
        let live = Vec::from_iter(sources.iter().copied().filter(|it| !is_suspect(io.cx, *it)));
        let is_long = self.end.is_some_and(|end| end.index > committed + FULL_DISK_COUNT_MAX);
        if is_long && io.shared.disk.is_full() && live.len() == sources.len() && live.len() > 1 {
            return;
        }
        if let Some(to) =
            self.source.take().or(self.turn.checked_rem(live.len()).map(|it| live[it]))
        {
            io.send(to, &Message::TailRequest { first: committed + 1 });
        }
    }

    /// Returns whether the replica must split without reaching the end.
    pub(crate) fn is_futile(&self, io: &Io<'_, '_>, committed: u64, state: &ReplicaState) -> bool {
        let (node, keyspace) = (io.cx.node, io.cx.keyspace());
        let remains = |node| io.cx.cluster.node(node).is_some();
        if !state.lacks_data && self.end.is_some_and(|end| end.index <= committed) {
            return false;
        }
        // Only the children can be recovered.
        if io.stage() == Stage::Pending && io.has_lost_majority()
            || voting_in(io, node).any(|tablet| tablet.has_lost_majority(remains))
        {
            return true;
        }
        if self.end.is_none() && io.stage() != Stage::Superseded {
            return false;
        }
        if state.lacks_data
            || voting_in(io, node).next().is_none()
            || voting_in(io, node).any(|tablet| tablet.sources() == [node])
        {
            return true;
        }
        let is_gone = |source: &NodeId| {
            self.lacking.contains(source)
                || !remains(*source)
                || !io.cx.is_reachable(*source) && voting_in(io, *source).next().is_none()
        };
        // Otherwise this log may have the only end from which one of the children can start.
        let is_dispensable = self.end.is_some() || {
            let mut tablets = tablets_of(keyspace, io.range);
            tablets.len() > 2 || !tablets.any(|half| keyspace.awaits_split(half))
        };
        let is_stalled = is_dispensable && io.now_us() >= self.progress_us + STALL_US_MAX;
        let sources = sources(io, state);
        sources.iter().all(is_gone) || is_stalled && sources.iter().any(is_gone)
    }
}
