//! Finds runs of tombstones in a page, and narrows a read to the keys between runs. Does no I/O.

use super::read_result::MergedResponses;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::quorum::message::{Run, RunProposal, RunQuery};
use crate::quorum::records::successor;
use crate::version::Record;
use bytes::Bytes;

/// The numbers of tombstones for which a run is worthwhile.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunThresholds {
    /// For a new run. Reading this many costs about as much as the query for runs.
    pub(super) new_count: usize,
    /// For extending a run.
    pub(super) extension_count: usize,
    /// The last tombstones are left out, because some replicas may still be writing them.
    pub(super) margin_count: usize,
}

impl Default for RunThresholds {
    fn default() -> RunThresholds {
        RunThresholds { new_count: 256, extension_count: 24, margin_count: 8 }
    }
}

/// The part of a scan's range that one read covers.
#[derive(Debug)]
pub(super) struct Window {
    pub(super) range: Run,
    /// The scan has skipped a run to get here.
    pub(super) follows_run: bool,
    /// The scan reaches a run at the far side.
    pub(super) precedes_run: bool,
}

/// Returns the bound of `range` at which a scan enters it, and the one at which it leaves.
pub(super) fn sides(range: &Run, is_reverse: bool) -> (&Bytes, &Bytes) {
    if is_reverse { (&range.end, &range.start) } else { (&range.start, &range.end) }
}

/// The inverse of [`sides`].
pub(super) fn between(near: &Bytes, far: &Bytes, is_reverse: bool) -> Run {
    if is_reverse { far.clone()..near.clone() } else { near.clone()..far.clone() }
}

impl Window {
    pub(super) fn whole(range: Run) -> Window {
        Window { range, follows_run: false, precedes_run: false }
    }

    /// Returns the first range that has to be read. A key may be skipped if the nodes whose
    /// reported runs contain it are enough.
    pub(super) fn first(
        query: &RunQuery,
        reports: &[(NodeId, Vec<Run>)],
        is_enough: impl Fn(&[NodeId]) -> bool,
    ) -> Window {
        let &RunQuery { ref range, is_reverse, .. } = query;
        let bounds = reports.iter().flat_map(|it| &it.1).flat_map(|run| [&run.start, &run.end]);
        let mut bounds: Vec<&Bytes> = bounds.filter(|bound| range.contains(*bound)).collect();
        bounds.extend([&range.start, &range.end]);
        bounds.sort_unstable();
        bounds.dedup();
        if is_reverse {
            bounds.reverse();
        }
        // No run starts or ends between 2 adjacent bounds, so the lower one represents those keys.
        let is_skipped = |index: &usize| {
            let key = bounds[index + usize::from(is_reverse)];
            let holders = reports.iter().filter(|it| it.1.iter().any(|run| run.contains(key)));
            let holders: Vec<NodeId> = holders.map(|it| it.0).collect();
            is_enough(&holders) || planted(Bug::RunOfOneReplicaSkipped) && !holders.is_empty()
        };
        let last = bounds.len() - 1;
        let near = (0..last).find(|index| !is_skipped(index)).unwrap_or(last);
        let far = (near..last).find(is_skipped).unwrap_or(last);
        let range = between(bounds[near], bounds[far], is_reverse);
        Window { range, follows_run: near > 0, precedes_run: far < last }
    }

    /// Returns the worthwhile runs among the records that a read of the window has merged.
    pub(super) fn proposals(
        &self,
        &RunQuery { scope, is_reverse, .. }: &RunQuery,
        merged: &MergedResponses,
        thresholds: RunThresholds,
    ) -> Vec<RunProposal> {
        let mut records: Vec<&(Bytes, Record)> = merged.records.iter().collect();
        if is_reverse {
            records.reverse();
        }
        let bound_past = |index: usize| match is_reverse {
            true => records[index].0.clone(),
            false => successor(&records[index].0),
        };
        let (near, far) = sides(&self.range, is_reverse);
        let next_read = merged.until.as_ref().or(self.precedes_run.then_some(far));
        let (mut proposals, mut next) = (Vec::new(), 0);
        for tombstones in records.split(|it| it.1.siblings().iter().any(|it| it.value.is_some())) {
            let first = next;
            next += tombstones.len() + 1;
            // A run that reaches the next read has no margin, so that it joins the run there.
            let next_read = next_read.filter(|_| next > records.len());
            let touches_run = first == 0 && self.follows_run
                || next_read.is_some_and(|bound| self.precedes_run && bound == far);
            let margin_count = if next_read.is_some() { 0 } else { thresholds.margin_count };
            let count = tombstones.len().saturating_sub(margin_count);
            let count_min = match (touches_run, next_read) {
                (false, _) => thresholds.new_count,
                (true, None) => thresholds.extension_count,
                (true, Some(_)) => 0,
            };
            if count < count_min {
                continue;
            }
            let near = first.checked_sub(1).map_or_else(|| near.clone(), bound_past);
            let far = next_read.cloned().unwrap_or_else(|| bound_past(first + count - 1));
            let hashes = tombstones[..count].iter().map(|(key, record)| record.version_hash(key));
            let (run, digest) =
                (between(&near, &far, is_reverse), hashes.fold(0, u64::wrapping_add));
            if !run.is_empty() {
                proposals.push(RunProposal { scope, run, count: count as u32, digest });
            }
        }
        proposals
    }
}
