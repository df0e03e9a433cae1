//! Reads the state that a group has inherited from its ancestors.
//!
//! A split copies no log, receipts, changes or expiry index. They stay under the key prefix of the
//! ended group, as an immutable [`Layer`] that its descendants on this node share.

use crate::base::ids::RangeId;
use crate::raft::io::{Io, Purpose};
use crate::raft::state::layout::{self, Applied, Inherited, Layer};
use crate::raft::state::resident::Resident;
use crate::raft::state::stream::Stream;
use crate::storage::{PageLimits, Span, StoreError, StoreRequest};
use bytes::Bytes;
use std::ops::Range;

/// The entries of a scan, and whether they end it.
pub(crate) type Page = (Vec<(Bytes, Bytes)>, bool);

/// Drops the parts of `layers` that a replica no longer needs if its log starts after `base`.
/// Returns whether there were any.
pub(crate) fn narrow(
    layers: &mut Vec<Layer>,
    base: u64,
    (applied, resident): (&Applied, &Resident),
) -> bool {
    let mut is_changed = false;
    let mut clip = |part: &mut Range<u64>, start: u64| {
        is_changed |= part.start < start.min(part.end);
        part.start = part.start.max(start).min(part.end);
    };
    for layer in layers.iter_mut() {
        clip(&mut layer.log, base + 1);
        clip(&mut layer.generations, applied.generation.saturating_sub(1));
        if !resident.is_corrupt {
            let since = resident.stream.since.map_or(u64::MAX, |since| since.0);
            clip(&mut layer.changes, since.saturating_add(1));
        }
    }
    let unused = layers.extract_if(.., |layer| layer.spans().next().is_none());
    unused.count() > 0 || is_changed
}

/// Adds the parts of `other` to `layers`. A forced split empties parts that a sibling still has.
pub(crate) fn merge(layers: &mut Vec<Layer>, other: Layer) {
    let layer = match layers.binary_search_by_key(&other.range, |layer| layer.range) {
        Ok(index) => &mut layers[index],
        Err(index) => return layers.insert(index, other),
    };
    let widen = |part: &mut Range<u64>, other: Range<u64>| {
        if part.is_empty() {
            *part = other;
        } else if !other.is_empty() {
            *part = part.start.min(other.start)..part.end.max(other.end);
        }
    };
    widen(&mut layer.log, other.log);
    widen(&mut layer.generations, other.generations);
    widen(&mut layer.changes, other.changes);
    layer.expiries_from = layer.expiries_from.take().into_iter().chain(other.expiries_from).min();
}

/// Returns the group that stores the first part of `span`, that part, and the rest. A reverse scan
/// gets the last part and no rest.
fn locate(
    layers: &[Layer],
    own: RangeId,
    span: Span,
    is_reverse: bool,
) -> (RangeId, Span, Option<Span>) {
    let (start, end) = (span.start, span.end.expect("the state of a group is bounded"));
    let logs = layers.iter().filter_map(|it| Some((it.range, it.log_span()?)));
    let changes = layers.iter().filter_map(|it| Some((it.range, it.changes_span()?)));
    // These ascend and are disjoint.
    let mut parts = logs.chain(changes).filter_map(|(source, part)| {
        let (low, high) = (layout::rekey(own, &part.start), layout::rekey(own, &part.end?));
        (low < end && start < high).then_some((source, low, high))
    });
    let part = if is_reverse { parts.next_back() } else { parts.next() };
    let (source, low, high) = match part {
        None => (own, start, end.clone()),
        Some((_, _, high)) if is_reverse && high < end => (own, high, end.clone()),
        Some((_, low, _)) if !is_reverse && start < low => (own, start, low),
        Some((source, low, high)) => (source, low.max(start), high.min(end.clone())),
    };
    let part = Span { start: layout::rekey(source, &low), end: Some(layout::rekey(source, &high)) };
    (source, part, (high < end).then_some(Span { start: high, end: Some(end) }))
}

/// The log and the changes of a group, including those in its layers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stack<'a> {
    inherited: &'a Inherited,
    pub(crate) stream: &'a Stream,
}

impl<'a> Stack<'a> {
    #[inline]
    pub(crate) fn new(inherited: &'a Inherited, resident: &'a Resident) -> Stack<'a> {
        Stack { inherited, stream: &resident.stream }
    }

    /// Starts a scan of the group's state, whose result must pass through [`Stack::follow`]. It
    /// does not find the receipts and expiries of the layers.
    pub(crate) fn scan(
        self,
        io: &mut Io<'_, '_>,
        purpose: Purpose,
        span: Span,
        limits: PageLimits,
    ) {
        if self.inherited.layers.is_empty() {
            return io.store(purpose, StoreRequest::Scan(io.state(), span, limits));
        }
        let (purpose, part) =
            match locate(&self.inherited.layers, io.range, span, limits.is_reverse) {
                (source, part, None) if source == io.range => (purpose, part),
                (_, part, rest) => {
                    let rest = rest.map(|rest| Box::new((rest, limits, self.stream.since)));
                    (Purpose::Layered(Box::new(purpose), rest), part)
                }
            };
        io.store(purpose, StoreRequest::Scan(io.state(), part, limits));
    }

    /// Returns the result of a scan with the group's own keys, or `None` if that takes a further
    /// read.
    pub(crate) fn follow(
        self,
        io: &mut Io<'_, '_>,
        purpose: Purpose,
        page: Result<Page, StoreError>,
    ) -> Option<(Purpose, Result<Page, StoreError>)> {
        let Purpose::Layered(purpose, rest) = purpose else { return Some((purpose, page)) };
        let Ok((mut entries, is_last)) = page else { return Some((*purpose, page)) };
        let is_last = is_last && rest.is_none();
        let Some((rest, limits, since)) = rest.filter(|_| entries.is_empty()).map(|it| *it) else {
            entries.iter_mut().for_each(|(key, _)| *key = layout::rekey(io.range, key));
            return Some((*purpose, Ok((entries, is_last))));
        };
        // A trim or a snapshot may have deleted the rest since the scan began.
        match since == self.stream.since && !self.inherited.layers.is_empty() {
            true => self.scan(io, *purpose, rest, limits),
            false => purpose.abandon(io),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(range: u32, part: Range<u64>) -> Layer {
        let (log, generations, changes) = (part.clone(), part.clone(), part);
        Layer { range: RangeId(range), log, generations, changes, expiries_from: None }
    }

    #[test]
    fn merged_layer_has_what_either_child_uses() {
        for (one, other, both) in [(3..9, 5..9, 3..9), (0..0, 5..9, 5..9), (9..9, 5..9, 5..9)] {
            for [first, second] in [[&one, &other], [&other, &one]] {
                let mut layers = vec![layer(1, first.clone())];
                merge(&mut layers, layer(1, second.clone()));
                merge(&mut layers, layer(0, 1..2));
                assert_eq!(layers, [layer(0, 1..2), layer(1, both.clone())]);
            }
        }
    }

    #[test]
    fn scan_of_the_log_visits_the_layers_in_order() {
        let (layers, own) = ([layer(0, 1..4), layer(1, 4..7)], RangeId(3));
        let log = |range, first, end| layout::log_span(RangeId(range), first, end);
        let forward = |first| locate(&layers, own, log(3, first, 9), false);
        assert_eq!(forward(2), (RangeId(0), log(0, 2, 4), Some(log(3, 4, 9))));
        assert_eq!(forward(4), (RangeId(1), log(1, 4, 7), Some(log(3, 7, 9))));
        assert_eq!(forward(7), (own, log(3, 7, 9), None));
        let reverse = |end| locate(&layers, own, log(3, 2, end), true);
        assert_eq!(reverse(9), (own, log(3, 7, 9), None));
        assert_eq!(reverse(6), (RangeId(1), log(1, 4, 6), None));
    }
}
