//! Relates the tablets of a keyspace to those from before its splits.

use crate::base::ids::{RangeId, TabletId};
use crate::base::token::Tablets;
use crate::protocol::EngineContext;
use std::collections::{BTreeMap, BTreeSet};

/// One or more doublings of the tablet count. Moves may lie between them, so the children of a
/// tablet can have different replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Split {
    pub(crate) old: Tablets,
    pub(crate) new: Tablets,
}

impl Split {
    /// Returns the new tablets that replace an old one.
    pub(crate) fn children(self, parent: TabletId) -> impl ExactSizeIterator<Item = TabletId> {
        self.old.overlapping(parent, self.new).map(TabletId)
    }

    /// Replaces each tablet by its children.
    pub(crate) fn inherit_set(self, tablets: &mut BTreeSet<TabletId>) {
        *tablets = tablets.iter().flat_map(|parent| self.children(*parent)).collect();
    }

    /// Replaces each tablet by its children, which get copies of its value.
    pub(crate) fn inherit<T: Clone>(self, values: &mut BTreeMap<TabletId, T>) {
        for (parent, value) in std::mem::take(values) {
            values.extend(self.children(parent).map(|child| (child, value.clone())));
        }
    }
}

/// Returns the id under which the state of a current tablet is stored.
pub(crate) fn range_of_tablet(cx: &EngineContext<'_>, tablet: TabletId) -> RangeId {
    cx.keyspace().ranges().id(cx.keyspace().settings().tablets, tablet)
}

/// Returns the current tablets that overlap a range. There are none if the id is invalid.
pub(crate) fn tablets_of_range(
    cx: &EngineContext<'_>,
    range: RangeId,
) -> impl ExactSizeIterator<Item = TabletId> + use<> {
    let (location, current) =
        (cx.keyspace().ranges().locate(range), cx.keyspace().settings().tablets);
    location.map_or(0..0, |(tablets, tablet)| tablets.overlapping(tablet, current)).map(TabletId)
}

/// Returns whether the keyspace has more tablets than it was created with.
pub(crate) fn has_split(cx: &EngineContext<'_>) -> bool {
    cx.keyspace().first_tablets() != cx.keyspace().settings().tablets
}
