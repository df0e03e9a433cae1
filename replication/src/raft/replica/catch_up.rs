//! Reads log entries and pages of snapshots for the replicas that are behind this one.

use super::snapshot;
use crate::base::ids::NodeId;
use crate::cluster::Phase;
use crate::raft::consensus::config::Member;
use crate::raft::consensus::{Consensus, Entry};
use crate::raft::io::message::PageRequest;
use crate::raft::io::{Io, Purpose};
use crate::raft::leader::Leadership;
use crate::raft::split::layers::Stack;
use crate::raft::state::layout::{Applied, ReplicaState, log_span};
use crate::storage::{PageLimits, StoreError};
use std::collections::BTreeMap;

/// The delay before a failed read of the log is repeated.
const FETCH_RETRY_US: u64 = 500_000;
/// A read through layers that the replica releases meanwhile is abandoned, and has no result.
const FETCH_TIMEOUT_US: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Requests for pages, which wait until no write is in flight.
    page_requests: BTreeMap<NodeId, PageRequest>,
    /// Entries for a follower are not read from the store before this time.
    next_fetch_us: u64,
    /// No follower has needed such entries since the last response or tick.
    is_checked: bool,
}

impl CatchUp {
    /// Makes [`CatchUp::fetch_entries`] look at the progress of the followers again.
    pub(super) fn check_followers(&mut self) {
        self.is_checked = false;
    }

    /// Starts reading entries that a follower needs and that are no longer in memory.
    #[inline]
    pub(super) fn fetch_entries(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &Consensus,
        stack: Stack<'_>,
    ) {
        if self.is_checked || !consensus.is_leader() || io.now_us() < self.next_fetch_us {
            return;
        }
        let missing = consensus.missing_entries();
        self.is_checked = missing.is_none();
        if let Some((to, indexes)) = missing {
            self.next_fetch_us = io.now_us() + FETCH_TIMEOUT_US;
            let span = log_span(io.range, indexes.start, indexes.end);
            let limits = PageLimits::bulk(io.shared.limits.page_bytes as usize);
            stack.scan(io, Purpose::Entries(to, consensus.term()), span, limits);
        }
    }

    /// Sends the entries that the leader of `term` has fetched, or returns the error of the read.
    pub(super) fn on_entries(
        &mut self,
        io: &Io<'_, '_>,
        consensus: &mut Consensus,
        (to, term): (Member, u64),
        entries: Result<Vec<Entry>, StoreError>,
    ) -> Result<(), StoreError> {
        self.next_fetch_us = if entries.is_ok() { 0 } else { io.now_us() + FETCH_RETRY_US };
        let entries = entries?;
        if term == consensus.term() {
            consensus.send_entries(to, entries);
        }
        Ok(())
    }

    pub(super) fn has_page_requests(&self) -> bool {
        !self.page_requests.is_empty()
    }

    /// Returns whether a requested page belongs to the data after the records.
    pub(super) fn needs_state(&self) -> bool {
        self.page_requests.values().any(|request| !request.cursor.is_in_records)
    }

    pub(super) fn on_page_request(&mut self, from: NodeId, request: PageRequest) {
        self.page_requests.insert(from, request);
    }

    /// Starts reading the requested pages. The store must hold exactly the entries up to `applied`.
    /// Only a leader without corrupt data serves repairs.
    #[inline(never)]
    pub(super) fn serve_pages(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &Consensus,
        (state, applied, stack): (&ReplicaState, Applied, Stack<'_>),
        intact_leader: Option<&Leadership>,
    ) {
        while let Some((to, request)) = self.page_requests.pop_first() {
            // A repair deletes a copy that is mostly intact, so all others must be healthy.
            let can_spare = |leadership: &Leadership| {
                io.placement().phase() == Phase::Settled
                    && leadership.can_spare(io, consensus, &state.config, to)
            };
            if !state.lacks_data
                && applied.position.index >= request.min_position.index
                && (!request.is_repair || intact_leader.is_some_and(can_spare))
            {
                snapshot::read_page(io, to, &request, (state, applied, stack));
            }
        }
    }
}
