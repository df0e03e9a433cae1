//! Relates a group, which keeps its [`RangeId`], to the tablets of the current cluster state.

use crate::base::ids::{RangeId, TabletId};
use crate::cluster::Keyspace;

/// How far a range has split, according to a cluster state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Stage {
    /// The state does not have the split that creates the range.
    Future,
    /// The range is a tablet.
    Current,
    /// Its halves are tablets, but neither has reported its group. Both have its replicas.
    Pending,
    /// The group has ended, or has lost its majority. Its halves may have moved.
    Superseded,
}

pub(crate) fn stage(keyspace: &Keyspace, range: RangeId) -> Stage {
    let mut tablets = tablets_of(keyspace, range);
    match tablets.len() {
        0 => Stage::Future,
        1 => Stage::Current,
        2 if tablets.all(|half| keyspace.awaits_split(half)) => Stage::Pending,
        _ => Stage::Superseded,
    }
}

/// Returns the tablets within `range`.
pub(crate) fn tablets_of(
    keyspace: &Keyspace,
    range: RangeId,
) -> impl ExactSizeIterator<Item = TabletId> + use<> {
    let current = keyspace.settings().tablets;
    let located = keyspace.ranges().locate(range).filter(|(tablets, _)| *tablets <= current);
    located.map_or(0..0, |(tablets, tablet)| tablets.overlapping(tablet, current)).map(TabletId)
}

/// Returns the first tablet within `range`, or `None` for a future range.
pub(crate) fn first_tablet(keyspace: &Keyspace, range: RangeId) -> Option<TabletId> {
    tablets_of(keyspace, range).next()
}

#[inline]
pub(crate) fn range_of(keyspace: &Keyspace, tablet: TabletId) -> RangeId {
    keyspace.ranges().id(keyspace.settings().tablets, tablet)
}

/// Returns whether `tablet` is within `range`.
#[inline]
pub(crate) fn covers(keyspace: &Keyspace, range: RangeId, tablet: TabletId) -> bool {
    let parent = |range: &RangeId| keyspace.ranges().parent(*range);
    let own = range_of(keyspace, tablet);
    own == range || std::iter::successors(parent(&own), parent).any(|it| it == range)
}
