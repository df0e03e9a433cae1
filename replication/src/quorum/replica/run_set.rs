//! A bounded set of disjoint key ranges. It may lose a range, but never gains a key by itself.

use crate::quorum::message::Run;
use crate::quorum::records::successor;
use bytes::Bytes;

/// Each run can cost a scan one more read.
const RUN_COUNT_MAX: usize = 32;

/// Ranges in key order that neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct RunSet(Vec<Run>);

/// Returns true if the ranges have a key in common.
pub(super) fn overlaps(one: &Run, other: &Run) -> bool {
    one.start < other.end && other.start < one.end
}

impl RunSet {
    pub(super) fn covers(&self, run: &Run) -> bool {
        self.0.iter().any(|it| it.start <= run.start && run.end <= it.end)
    }

    /// Returns the parts of the runs that lie within `range`.
    pub(super) fn within(&self, range: &Run) -> impl DoubleEndedIterator<Item = Run> {
        let runs = self.0.iter().filter(|run| overlaps(run, range));
        runs.map(|run| (&run.start).max(&range.start).clone()..(&run.end).min(&range.end).clone())
    }

    pub(super) fn bytes(&self) -> usize {
        let key_bytes: usize = self.0.iter().map(|run| run.start.len() + run.end.len()).sum();
        key_bytes + self.0.capacity() * size_of::<Run>()
    }

    /// Adds a run that is not empty. Its keys are copied, so that they pin no page or message.
    pub(super) fn insert(&mut self, run: &Run) {
        let first = self.0.partition_point(|it| it.end < run.start);
        let end = self.0.partition_point(|it| it.start <= run.end);
        let copy = Bytes::copy_from_slice(&run.start)..Bytes::copy_from_slice(&run.end);
        let touched = self.0.drain(first..end);
        let joined = touched.fold(copy, |all, it| all.start.min(it.start)..all.end.max(it.end));
        self.0.insert(first, joined);
        self.trim();
    }

    /// Splits the run that contains `key`. Returns false if there is none.
    pub(super) fn exclude(&mut self, key: &Bytes) -> bool {
        let index = self.0.partition_point(|run| run.end <= *key);
        let Some(run) = self.0.get(index).filter(|run| run.contains(key)).cloned() else {
            return false;
        };
        let parts = [run.start..Bytes::copy_from_slice(key), successor(key)..run.end];
        self.0.splice(index..=index, parts.into_iter().filter(|part| !part.is_empty()));
        self.trim();
        true
    }

    /// Drops the narrowest run if there are too many: the one whose bounds share the most bytes.
    fn trim(&mut self) {
        let shared_bytes = |index: &usize| {
            let Run { start, end } = &self.0[*index];
            start.iter().zip(end).take_while(|(a, b)| a == b).count()
        };
        if self.0.len() > RUN_COUNT_MAX
            && let Some(index) = (0..self.0.len()).max_by_key(shared_bytes)
        {
            self.0.remove(index);
        }
    }
}
